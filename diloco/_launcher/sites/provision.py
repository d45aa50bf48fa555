"""Gives a first site keys that its syncer accepts, whatever has become of them since the last launch."""

from __future__ import annotations

import shlex
from collections.abc import Callable

from diloco._base.display.command import CommandError
from diloco._base.errors import coded
from diloco._launcher.options import LaunchOptions
from diloco._launcher.sites import membership
from diloco._launcher.sites.admission import invited_sites
from diloco._launcher.sites.keys import make_keys, write_keys
from diloco._launcher.sites.private import restore_secrets, secrets_of


def provide_keys(options: LaunchOptions, say: Callable[[str], None]) -> None:
    keys = options.keys
    make_keys(keys, key_dir=options.key_dir)
    if not restore_secrets(keys, options.key_dir, say):
        _replace_lost_keys(options)
        say("This machine lacks the run's secret keys. No invitation depends on them, so the run has new ones.")
    if options.listen and secrets_of(keys) != keys:
        say(
            f"The secret keys are in {secrets_of(keys)}, outside {options.out}. Back that folder up once, because the "
            "invitations work only with it."
        )


def _replace_lost_keys(options: LaunchOptions) -> None:
    """Makes new keys. As after a take-over, the other sites can join with new invitations and their old --out."""
    keys = options.keys
    if sites := invited_sites(keys):
        text = (
            f"expected the run's secret keys in {secrets_of(keys)}, and this machine lacks them. Put your backup of "
            "that folder there, or name its place with --key-dir. Without a backup, give `diloco invite --revoke "
            f"{shlex.quote(options.out)} SITE` for {', '.join(sites)}, launch again and send new invitations"
        )
        raise CommandError(coded("keys-missing", text), 1)
    before = membership.of(keys)
    membership.record(keys, before._replace(earlier=[*before.earlier, membership.syncer_key(options)]))
    write_keys(keys, before.site, options.key_dir)
