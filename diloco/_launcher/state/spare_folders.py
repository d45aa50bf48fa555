"""Folders on other disks, in which a hosted shard stores its last weights if the disk of --out is full."""

from __future__ import annotations

import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

from diloco._base.light import light
from diloco._launcher.core.posts import Term

_MEMORY = "/dev/shm"  # It has room when a machine's only disk has none.


def make(term: Term, own: Path) -> list[Path]:
    """Returns a private folder on each other disk that takes one."""
    with suppress(OSError):
        disks = {folder.stat().st_dev for folder in [own, *of(term)]}
        for home in _homes():
            with suppress(OSError):
                if home.stat().st_dev not in disks:
                    disks.add(Path(tempfile.mkdtemp(prefix=_prefix(term), dir=home)).stat().st_dev)
    return of(term)


def of(term: Term) -> list[Path]:
    """Lists the folders of a term, also those of an earlier launch."""
    found = (folder for home in _homes() for folder in home.glob(f"{_prefix(term)}*"))
    return [folder for folder in found if folder.lstat().st_uid == os.geteuid()]


def newest(term: Term, own: Path) -> Path:
    """Returns the state directory that has the term's newest weights."""
    return max([own, *of(term)], key=_outer_steps)


def drop(term: Term, *, only_empty: bool = False) -> None:
    for folder in of(term):
        with suppress(OSError):
            folder.rmdir() if only_empty else shutil.rmtree(folder)


def _homes() -> list[Path]:
    homes = os.path.expanduser("~"), os.environ.get("TMPDIR") or "/tmp", _MEMORY
    return list(dict.fromkeys(map(Path, homes)))


def _prefix(term: Term) -> str:
    return f"diloco-rescue-{term}-"


def _outer_steps(state: Path) -> int:
    with suppress(OSError):
        return sum(light.stored_state(str(state))[0].values())
    return -1
