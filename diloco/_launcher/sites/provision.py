"""Gives a first site keys that its syncer accepts, whatever has become of them since the last launch."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from pathlib import Path

from diloco._base.display.command import CommandError
from diloco._base.errors import coded
from diloco._base.light import light
from diloco._launcher.options import LaunchOptions, learner_name
from diloco._launcher.sites import membership
from diloco._launcher.sites.admission import invited_sites
from diloco._launcher.sites.keys import make_keys, read_pair, read_public, renew_key, write_keys
from diloco._launcher.sites.private import restore_secrets, secrets_of


def provide_keys(options: LaunchOptions, say: Callable[[str], None]) -> None:
    keys = options.keys
    make_keys(keys, key_dir=options.key_dir)
    exposed: list[Path] = []
    if not restore_secrets(keys, options.key_dir, exposed.append):
        _replace_lost_keys(options)
        say("This machine lacks the run's secret keys. No invitation depends on them, so the run has new ones.")
    elif exposed and len(light.public_keys_in((keys / "allowed").read_text())) <= len(_own_ids(options)):
        _replace_lost_keys(options)
        say(f"Others could read the secret keys in {exposed[0]}, so the run has new ones.")
    else:
        for name, ids in _own_ids(options).items():  # A backup may be from before they were renewed.
            if exposed or read_pair(secrets_of(keys) / f"{name}.secret")[0] != read_public(keys / f"{name}.public"):
                renew_key(keys, name, ids)
        if exposed:
            text = f"Warning: others could read the secret keys in {exposed[0]}. This site's keys are new, except for"
            say(coded("secret-exposed", f"{text} the syncer's, on which the invitations depend."))
    if options.listen and secrets_of(keys) != keys:
        say(
            f"The secret keys are in {secrets_of(keys)}, outside {options.out}. Back that folder up once, because the "
            "invitations work only with it."
        )


def _own_ids(options: LaunchOptions) -> dict[str, str]:
    return {"learner": learner_name("*", options.site), "operator": "@operator"}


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
