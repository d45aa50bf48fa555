"""Moves what a run no longer uses out of its way, and deletes nothing."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path

from diloco._checkpoint.atomic import move
from diloco._launcher.options import LaunchOptions


def entries_of(folder: Path, but: Sequence[Path]) -> list[Path]:
    found = (one for one in folder.iterdir() if not one.name.startswith(("abandoned-", "lost+found")))
    return [one for one in found if not any(kept.resolve().is_relative_to(one.resolve()) for kept in but)]


class Aside:
    """The next `abandoned-N` in --out. It is made when something is moved there."""

    def __init__(self, options: LaunchOptions, undo: ExitStack) -> None:
        self._out, self._undo = Path(options.out), undo
        homes = (self._out, options.state, options.directory.snapshots, options.directory.learners)
        names = (f"abandoned-{number}" for number in count(1))
        self.folder = self._out / next(name for name in names if not any((home / name).exists() for home in homes))

    def move(self, home: Path, entries: Iterable[Path]) -> None:
        for entry in entries:
            if entry.exists() or entry.is_symlink():
                moved = move(entry, self._place_for(home) / entry.name)
                self._undo.callback(move, moved, entry)

    def _place_for(self, home: Path) -> Path:
        """Files on another disk stay there, behind a link."""
        place = self._made(self.folder) / home.relative_to(self._out)
        if not place.exists() and (home.is_symlink() or home.is_mount()):
            place.symlink_to(self._made(home / self.folder.name).resolve())
            self._undo.callback(place.unlink)
        return self._made(place)

    def _made(self, folder: Path) -> Path:
        if not folder.exists():
            folder.mkdir()
            self._undo.callback(folder.rmdir)
        return folder
