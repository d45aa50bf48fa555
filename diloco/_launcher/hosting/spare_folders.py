"""Folders on other disks, in which a hosted shard stores its last weights if the disk of --out is full."""

from __future__ import annotations

import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

from diloco._base.light import light
from diloco._C_light import Assignment

_MEMORY = "/dev/shm"  # It has room when a machine's only disk has none.


def make(assignment: Assignment, own: Path) -> list[Path]:
    """Returns a private folder on each other disk that takes one."""
    with suppress(OSError):
        disks = {folder.stat().st_dev for folder in [own, *of(assignment)]}
        for home in _homes():
            with suppress(OSError):
                if home.stat().st_dev not in disks:
                    disks.add(Path(tempfile.mkdtemp(prefix=_prefix(assignment), dir=home)).stat().st_dev)
    return of(assignment)


def of(assignment: Assignment) -> list[Path]:
    """Lists the folders of an assignment, also those of an earlier launch."""
    found = (folder for home in _homes() for folder in home.glob(f"{_prefix(assignment)}*"))
    return [folder for folder in found if folder.lstat().st_uid == os.geteuid()]


def newest(assignment: Assignment, own: Path) -> Path:
    """Returns the state directory that has the assignment's newest weights."""
    return max([own, *of(assignment)], key=_outer_steps)


def drop(assignment: Assignment, *, only_empty: bool = False) -> None:
    for folder in of(assignment):
        with suppress(OSError):
            folder.rmdir() if only_empty else shutil.rmtree(folder)


def _homes() -> list[Path]:
    homes = os.path.expanduser("~"), os.environ.get("TMPDIR") or "/tmp", _MEMORY
    return list(dict.fromkeys(map(Path, homes)))


def _prefix(assignment: Assignment) -> str:
    return f"diloco-rescue-{assignment}-"


def _outer_steps(state: Path) -> int:
    with suppress(OSError):
        return sum(light.stored_state(str(state))[0].values())
    return -1
