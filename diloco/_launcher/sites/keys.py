"""The keys of a run: the syncer's, one pair for the first site's learners, and the launcher's own."""

from __future__ import annotations

import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path

from diloco._base import config
from diloco._base.display.command import CommandError
from diloco._base.light import light
from diloco._checkpoint.atomic import replacing
from diloco._launcher.options import learner_name

SYNCER_FILES = ("syncer.secret", "syncer.public", "operator.secret", "allowed")
LEARNER_FILES = ("learner.secret", "syncer.public")


def write_private(file: Path, text: str) -> None:
    """Replaces a file by one that only its owner can read."""
    try:
        with replacing(file) as draft:
            draft.touch(mode=0o600, exist_ok=False)
            draft.write_text(text)
    except OSError as error:
        raise OSError(f"cannot write {file}: {error.strerror}") from None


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


def mirrored(mounted: Path) -> Path:
    """Keeps a copy of a mounted Secret's file current. The kubelet swaps a link, which the syncer would miss."""
    copy = Path(tempfile.mkdtemp(prefix="diloco-keys-"), mounted.name)
    write_private(copy, mounted.read_text())

    def follow() -> None:
        while True:
            time.sleep(1)
            with suppress(OSError):
                if (text := mounted.read_text()) != copy.read_text():
                    write_private(copy, text)

    threading.Thread(target=follow, name="diloco-keys", daemon=True).start()
    return copy


def make_keys(directory: Path, site: str = "") -> None:
    """Makes the directory of keys atomically. A run that continues keeps the keys that it has."""
    if directory.exists():
        return
    with tempfile.TemporaryDirectory(dir=directory.parent) as scratch:
        draft = Path(scratch, "keys")
        draft.mkdir(mode=0o700)
        public = {name: light.write_key_files(str(draft), name) for name in ("syncer", "learner", "operator")}
        write_private(
            draft / "allowed", f"{public['learner']} {learner_name('*', site)}\n{public['operator']} @operator\n"
        )
        draft.rename(directory)


def shut_out_earlier_learners(directory: Path, snapshot: str, site: str) -> None:
    """Gives the learners a new key, once for each return to a snapshot. A pod that outlives the abandoned run would
    otherwise reach the new syncer at the same address, and bring its newer weights back."""
    record, allowed = directory / "went-back-to", directory / "allowed"
    if record.exists() and record.read_text() == snapshot:
        return
    others = [line for line in allowed.read_text().splitlines() if not line.endswith(f" {learner_name('*', site)}")]
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        public = light.write_key_files(scratch, "learner")
        for file in Path(scratch).iterdir():
            file.replace(directory / file.name)
    allowed.write_text("\n".join([f"{public} {learner_name('*', site)}", *others, ""]))
    record.write_text(snapshot)
