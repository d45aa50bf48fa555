"""Finds room for the weights when the disk of --out is full. Links in --out lead the next launch to them."""

from __future__ import annotations

import os
import secrets
import shutil
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from diloco._launcher.options import LaunchOptions

_NO_WEIGHTS = shutil.ignore_patterns("abandoned-*", "set-aside-*", "shard-*", "learners", "lock", "went-back.json")


class SparePlaces:
    """A pod's own files end with the pod, so it has no `lasting_host`."""

    def __init__(self, options: LaunchOptions, lasting_host: bool) -> None:
        homes = [options.out]
        if lasting_host:
            homes += [".", os.path.expanduser("~"), os.environ.get("TMPDIR") or "/tmp"]
        self._options, self._homes = options, list(dict.fromkeys(Path(one).resolve() for one in homes))
        self.rescued: Path | None = None
        self.moved: dict[int, Path] = {}  # by shard, what stands for --out

    def new(self) -> list[Path]:
        """Unused names, on disks that may have room."""
        return [home / f"diloco-rescue-{secrets.token_hex(3)}" for home in self._homes if home.is_dir()]

    def rescue(self, snapshot: Callable[[Path], object]) -> list[str]:
        """Why each place has failed, or nothing."""
        faults = []
        for place in self.new():
            try:
                snapshot(place)
            except (OSError, ValueError) as error:
                faults.append(str(error))
            else:
                self.drop_rescued()
                self.rescued = place
                _link(self._options.directory.rescued, place)
                return []
        return faults or ["no directory exists"]

    def drop_rescued(self) -> None:
        if self.rescued:
            _drop(self._options.directory.rescued, self.rescued)
            self.rescued = None

    def drop_moved(self) -> None:
        for index, place in self.moved.items():
            _drop(self._options.directory.moved(index), place / "state")

    def move_shard(self, index: int) -> Path | None:
        """A shard that has died cannot start on a full disk, and only a running one gets the newest weights back from
        the learners. So it continues from a copy of its state. Returns the place if it has just been moved."""
        folder = self._options.state_folders[index]
        for place in [] if index in self.moved or _has_room(folder) else self.new():
            try:
                copy = shutil.copytree(folder, place / folder.relative_to(self._options.out), ignore=_NO_WEIGHTS)
            except OSError:
                shutil.rmtree(place, ignore_errors=True)
            else:
                _link(self._options.directory.moved(index), copy)
                return self.moved.setdefault(index, place)
        return None


def _link(link: Path, target: Path) -> None:
    with suppress(OSError):  # the messages name the place too
        link.symlink_to(target)


def _drop(link: Path, folder: Path) -> None:
    with suppress(OSError):
        link.unlink(missing_ok=True)
        shutil.rmtree(folder)


def _has_room(folder: Path) -> bool:
    """For one more version."""
    with suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        sizes = [one.stat().st_size for one in folder.iterdir() if one.is_file()]
        os.posix_fallocate(file.fileno(), 0, 2 * max([1, *sizes]))
        return True
    return False
