"""Which sites belong to a run: the first site's allow-list, and the keys from a joining site's invitation."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from diloco._base.display.command import CommandError
from diloco._base.light import light
from diloco._launcher.options import LaunchOptions, learner_name
from diloco._launcher.sites import membership
from diloco._launcher.sites.invitation import Invitation
from diloco._launcher.sites.keys import new_pair, pair_text, read_pair, read_public
from diloco._launcher.sites.membership import Membership
from diloco._launcher.sites.private import (
    PASSWORD_FILE,
    exposure_warning,
    has_exposed_secrets,
    secrets_of,
    store_secrets,
    write_private,
)
from diloco._launcher.sites.proxy import Proxy

_OF_SITE = re.compile(r"\s*\S{40}\s+([\w-]+)\.learner-\*(\s+#.*)?\s*")
_LOCK_S = 30.0
_MAY_HOST = " # may host shards"  # It ends a site's line, so a revocation takes it away too.


def invited_sites(keys: Path) -> list[str]:
    sites, own = map(_site_of, (keys / "allowed").read_text().splitlines()), membership.of(keys).site
    return [site for site in sites if site not in ("", own)]


def is_invited(keys: Path, site: str) -> bool:
    return bool(listens_at(keys)) and site in invited_sites(keys)


def hosts_in(allow_list: str) -> dict[str, str]:
    """Returns the public keys of the sites that may host shards."""
    lines = (line for line in allow_list.splitlines() if line.rstrip().endswith(_MAY_HOST))
    return {site: line.split()[0] for line in lines if (site := _site_of(line))}


def allow_hosting(keys: Path, site: str) -> None:
    with _editing(keys) as lines:
        lines[:] = [line + _MAY_HOST if _site_of(line) == site and not hosts_in(line) else line for line in lines]


def listens_at(keys: Path) -> str:
    """Returns the address that invitations name, or "" for a run without --listen."""
    return (keys / "listen").read_text().strip() if (keys / "listen").exists() else ""


def record_address(keys: Path, address: str) -> None:
    if listens_at(keys) != address:
        write_private(keys / "listen", f"{address}\n")


def invite(keys: Path, site: str, public_file: Path | None, file: Path) -> None:
    with _editing(keys) as lines:
        if site == (own := membership.of(keys)).site:
            raise CommandError(f"expected the name of another site, and {site} is this one")
        if site in map(_site_of, lines):
            raise CommandError(
                f"the site {site} is invited already, and its invitation stays valid. "
                "Choose another name for another site, or --revoke this one to invite it anew"
            )
        if file.exists():
            raise CommandError(f"{file} exists already and is not replaced; remove it, or choose another --file")
        public, secret = (read_public(public_file), "") if public_file else new_pair()
        if any(line.split()[:1] == [public] for line in lines):
            raise CommandError(f"the run knows the key in {public_file} already; each site needs a key of its own")
        syncer = read_public(keys / "syncer.public")
        write_private(file, Invitation(site, listens_at(keys), syncer, public, secret, " ".join(own.earlier)).text())
        lines.append(f"{public} {learner_name('*', site)}")


def revoke(keys: Path, site: str) -> None:
    with _editing(keys) as lines:
        if site not in invited_sites(keys):
            raise CommandError(f"expected an invited site ({', '.join(invited_sites(keys)) or 'none'}), got '{site}'")
        lines[:] = [line for line in lines if _site_of(line) != site]


def secrets_for(invitation: Invitation, key_file: Path | None, proxy: Proxy | None) -> dict[str, str]:
    """Returns the secrets of an invited site, by file name."""
    if key_file is None and not invitation.secret_key:
        raise CommandError("--join: this invitation is for the site's own key; add --key-file with its .secret file")
    public, secret = read_pair(key_file) if key_file else (invitation.public_key, invitation.secret_key)
    if public != invitation.public_key:
        raise CommandError(f"--key-file: the invitation is for the key {invitation.public_key}, got {public}")
    password = {PASSWORD_FILE: proxy.password} if proxy and proxy.password else {}
    return {"learner.secret": pair_text(public, secret)} | password


def accept(options: LaunchOptions, invitation: Invitation, secrets: dict[str, str]) -> None:
    """Puts the site's keys into its --out, which must be new or belong to this site of this run."""
    keys, identity = options.keys, f"{invitation.site} {invitation.syncer_key}\n"

    def write_to(folder: Path) -> None:
        folder.mkdir(mode=0o700, exist_ok=True)
        write_private(folder / "site", identity)
        write_private(folder / "syncer.public", f"{invitation.syncer_key} syncer\n")
        store_secrets(folder, secrets, options.key_dir)
        membership.record(folder, Membership(invitation.site, earlier, invitation.address, options.proxy))

    if (earlier := invitation.earlier.split()) and membership.syncer_key(options) in earlier:
        if (site := membership.of(keys).site) not in ("", invitation.site):
            raise CommandError(
                f"--out {options.out} has the state of the site {site}, and this invitation is for {invitation.site}; "
                f"ask for one with the name {site}, or choose another --out"
            )
        with membership.new_keys(options) as draft:
            write_to(draft)
    if invitation.syncer_key in membership.of(keys).earlier:
        raise CommandError(
            f"--join: this invitation is from before the run in {options.out} was taken over. Join with one from the "
            "new first site, or repeat --take-over if this is that site"
        )
    if has_joined(options):
        was_used = any(Path(options.out, name).exists() for name in ("address", "job.sh", "kubernetes.json"))
        is_foreign = was_used and (keys / "site").read_text() != identity
    else:
        is_foreign = any(keys.glob("*.*")) or options.state.exists() or options.model.exists()
    if is_foreign:
        raise CommandError(f"--out {options.out} belongs to another run or site than this invitation; choose another")
    options.make_directory()
    was_exposed = has_exposed_secrets(found := secrets_of(keys))
    write_to(keys)
    if was_exposed:
        print(exposure_warning(found, keys), flush=True)


def has_joined(options: LaunchOptions) -> bool:
    return (options.keys / "site").exists()


def _site_of(line: str) -> str:
    return found[1] if (found := _OF_SITE.fullmatch(line)) else ""


@contextmanager
def _editing(keys: Path) -> Iterator[list[str]]:
    if not listens_at(keys):
        raise CommandError(f"expected the --out of a launch with --listen, and {keys.parent} is none; launch it first")
    with (keys / ".lock").open("a") as lock:
        deadline = time.monotonic() + _LOCK_S
        while light.try_lock(lock.fileno()) == "held":
            if time.monotonic() > deadline:
                raise CommandError(f"another `diloco invite` has held {lock.name} for {_LOCK_S:g} s; end it", 1)
            time.sleep(0.01)
        lines = (keys / "allowed").read_text().splitlines()
        yield lines
        write_private(keys / "allowed", "\n".join([*lines, ""]))
