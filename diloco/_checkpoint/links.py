"""Links from a run's directory to weights on another disk. Without symbolic links, a file holds the path."""

from __future__ import annotations

import os
from pathlib import Path


def make_link(link: Path, target: Path) -> None:
    try:
        link.symlink_to(target)  # A full disk usually still has room for this.
    except OSError:
        with link.open("xb") as file:
            file.write(os.fsencode(target))


def target_of(link: Path) -> Path | None:
    """Returns where the link leads, or None if there is none."""
    if link.is_symlink():
        return link.resolve()
    named = Path(os.fsdecode(link.read_bytes())) if link.is_file() else Path()
    return named if named.is_absolute() else None
