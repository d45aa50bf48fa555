"""The keys of a run: the syncer's, one pair for the first site's learners, and the launcher's own."""

from __future__ import annotations

import tempfile
import threading
import time
import zlib
from contextlib import suppress
from pathlib import Path

from diloco._base import config
from diloco._base.display.command import CommandError
from diloco._base.light import light
from diloco._checkpoint.atomic import move
from diloco._launcher.options import learner_name
from diloco._launcher.sites.private import secrets_of, store_secrets, write_private

SYNCER_FILES = ("syncer.secret", "syncer.public", "operator.secret", "allowed")
LEARNER_FILES = ("learner.secret", "syncer.public")


def read_public(file: Path) -> str:
    found = light.public_keys_in(_text_of(file))
    if len(found) != 1:
        raise CommandError(f"expected a .public file of `diloco keygen` with one key, and {file} has {len(found)}")
    return found[0]


def read_pair(file: Path) -> tuple[str, str]:
    """Returns the public and the secret key."""
    try:
        return light.key_pair_in(_text_of(file), file)
    except ValueError as error:
        raise CommandError(str(error)) from None


def _text_of(file: Path) -> str:
    try:
        return config.document(file, "key file")
    except ValueError as error:
        raise CommandError(str(error)) from None


def new_pair() -> tuple[str, str]:
    """Returns a new public and secret key."""
    with tempfile.TemporaryDirectory() as scratch:
        light.write_key_files(scratch, "new")
        return read_pair(Path(scratch, "new.secret"))


def pair_text(public: str, secret: str) -> str:
    return f"public {public}\nsecret {secret}\n"


def allow_list_of(keys: Path) -> Path:
    """Returns the list for the syncer to read. It refuses one that others can change, so a share's list is mirrored."""
    if (folder := secrets_of(keys)) == keys:
        return keys / "allowed"
    return mirrored(keys / "allowed", folder / f"allowed-{zlib.crc32(bytes(keys)):08x}")  # Copies of a run share it.


def mirrored(mounted: Path, copy: Path | None = None) -> Path:
    """Keeps a private copy of a file current. The syncer refuses a list that others could change."""
    copy = copy or Path(tempfile.mkdtemp(prefix="diloco-keys-"), mounted.name)
    write_private(copy, mounted.read_text())

    def follow() -> None:
        while True:
            time.sleep(1)
            with suppress(OSError):
                if (text := mounted.read_text()) != copy.read_text():
                    write_private(copy, text)

    threading.Thread(target=follow, name="diloco-keys", daemon=True).start()
    return copy


def make_keys(directory: Path, site: str = "", key_dir: str = "") -> None:
    """Makes the directory of keys atomically. A run that continues keeps the keys that it has."""
    if has_keys(directory):
        return
    with tempfile.TemporaryDirectory(dir=directory.parent) as scratch:
        draft = Path(scratch, "keys")
        draft.mkdir(mode=0o700)
        write_keys(draft, site, key_dir)
        move(draft, directory)


def has_keys(directory: Path) -> bool:
    return (directory / "syncer.public").exists()


def write_keys(directory: Path, site: str, key_dir: str) -> None:
    pairs = {name: new_pair() for name in ("syncer", "learner", "operator")}
    for name, (public, _) in pairs.items():
        write_private(directory / f"{name}.public", f"{public} {name}\n")
    allowed = f"{pairs['learner'][0]} {learner_name('*', site)}\n{pairs['operator'][0]} @operator\n"
    write_private(directory / "allowed", allowed)
    store_secrets(directory, {f"{name}.secret": pair_text(*pair) for name, pair in pairs.items()}, key_dir)


def shut_out_earlier_learners(directory: Path, snapshot: str, site: str) -> None:
    """Gives the learners a new key, once for each return to a snapshot. A pod that outlives the abandoned run would
    otherwise reach the new syncer at the same address, and bring its newer weights back."""
    record = directory / "went-back-to"
    if not (record.exists() and record.read_text() == snapshot):
        renew_key(directory, "learner", learner_name("*", site))
        record.write_text(snapshot)


def renew_key(directory: Path, name: str, ids: str) -> None:
    """Replaces the key of the first site's learners or of its operator. No invitation depends on those."""
    earlier, (public, secret) = read_public(directory / f"{name}.public"), new_pair()
    others = [line for line in (directory / "allowed").read_text().splitlines() if line.split()[:1] != [earlier]]
    write_private(secrets_of(directory) / f"{name}.secret", pair_text(public, secret))
    write_private(directory / "allowed", "\n".join([f"{public} {ids}", *others, ""]))
    write_private(directory / f"{name}.public", f"{public} {name}\n")
