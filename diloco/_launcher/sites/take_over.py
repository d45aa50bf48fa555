"""Makes a joined site the first one, by giving it a syncer's keys. No earlier invitation reaches that syncer."""

from __future__ import annotations

import errno
import socket
import time

from diloco._base.display.command import CommandError
from diloco._base.errors import coded
from diloco._launcher.core.events import Silence
from diloco._launcher.options import LaunchOptions, endpoints
from diloco._launcher.sites import membership
from diloco._launcher.sites.client import SyncerClient
from diloco._launcher.sites.keys import make_keys, new_pair, pair_text
from diloco._launcher.sites.private import restore_secrets, secrets_of, store_secrets
from diloco._launcher.state.roles import copy_to_take_over

_RESTART_S = 4.0  # in which a launcher has restarted a syncer that died


def take_over(options: LaunchOptions, *, sees_the_files: bool) -> None:
    """Gives the site a syncer's keys. On Kubernetes only the pods see the site's copy of the weights."""
    before = membership.of(options.keys)
    if before.dials and _answers(_client_of(options, before)):
        text = (
            f"--take-over: expected that the old syncer is gone, and it answers at {before.dials}. To move it on "
            "purpose, first give `diloco stop` at the first site"
        )
        raise CommandError(coded("take-over-refused", text), 1)
    for host, port in endpoints(options.bound):
        _refuse_if_busy("--bind" if options.bind else "--listen", host, port)
    with membership.new_keys(options) as draft:
        if sees_the_files:
            copy_to_take_over(options, lambda _: None)
        make_keys(draft, before.site, options.key_dir)
        membership.record(draft, membership.Membership(before.site, [*before.earlier, membership.syncer_key(options)]))


def _client_of(options: LaunchOptions, before: membership.Membership) -> SyncerClient:
    """Returns a client of the old syncer. If the site has lost its key, any other shows whether that syncer lives."""
    if not restore_secrets(options.keys, options.key_dir, lambda _: None):
        store_secrets(options.keys, {"learner.secret": pair_text(*new_pair())}, options.key_dir)
    return SyncerClient(before.dials, secrets_of(options.keys) / "learner.secret", proxy=before.proxy)


def _refuse_if_busy(flag: str, host: str, port: int) -> None:
    """Refuses a port in use. Other errors mean nothing yet, since the address may be a gateway's."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host.strip("[]"), port), family=family).close()
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise CommandError(f"{flag}: expected a free port, and {host}:{port} is in use; choose another") from None


def _answers(client: SyncerClient) -> bool:
    """Whether the old syncer answers. A refusal counts, unless it comes from the syncer of another run."""
    deadline = time.monotonic() + _RESTART_S
    while isinstance(answer := client.view(), Silence) and answer.code not in ("key-not-admitted", "other-protocol"):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.5)
    return True
