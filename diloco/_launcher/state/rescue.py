"""Finds room for the weights when the disk of --out is full. Links in --out lead the next launch to them."""

from __future__ import annotations

import os
import secrets
import shutil
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from diloco._checkpoint.links import make_link
from diloco._checkpoint.sources import copy_missing, weights_in
from diloco._launcher.options import LaunchOptions


class SparePlaces:
    """Keeps weights on other disks. A pod's own files end with the pod, so it has no `lasting_host`."""

    def __init__(self, options: LaunchOptions, lasting_host: bool) -> None:
        homes = [options.out]
        if lasting_host:
            homes += [".", os.path.expanduser("~"), os.environ.get("TMPDIR") or "/tmp"]
        self._options, self._homes = options, list(dict.fromkeys(Path(one).resolve() for one in homes))
        self.rescued: Path | None = None
        self.moved: dict[int, Path] = {}  # by shard, what stands for --out

    def new(self) -> list[Path]:
        """Returns unused names, on disks that may have room."""
        return [home / f"diloco-rescue-{secrets.token_hex(3)}" for home in self._homes if home.is_dir()]

    def rescue(self, snapshot: Callable[[Path], object]) -> list[str]:
        """Writes a snapshot to the first place that has room. If none has, it returns why each has failed."""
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
        return list(dict.fromkeys(faults)) or ["no directory exists"]

    def drop_rescued(self) -> None:
        if self.rescued:
            _drop(self._options.directory.rescued, self.rescued)
            self.rescued = None

    def drop_moved(self) -> None:
        for index, place in self.moved.items():
            _drop(self._options.directory.moved(index), place / "state")

    def move_shard(self, index: int) -> Path | None:
        """Copies the state of a shard whose disk is full, and returns the place if it has just done so.

        A dead shard cannot start there, and only a running one gets the newest weights back from the learners.
        """
        folder = self._options.state_folders[index]
        for place in [] if index in self.moved or not folder.is_dir() or _has_room(folder) else self.new():
            with suppress(OSError, ValueError):
                (copy := place / folder.relative_to(self._options.out)).mkdir(parents=True)
                if any(folder.glob("fragment-*")):
                    copy_missing(weights_in(folder), copy)
                if _has_room(copy):
                    _link(self._options.directory.moved(index), copy)
                    return self.moved.setdefault(index, place)
            shutil.rmtree(place, ignore_errors=True)
        return None


def _link(link: Path, target: Path) -> None:
    with suppress(OSError):  # the messages name the place too
        make_link(link, target)


def _drop(link: Path, folder: Path) -> None:
    with suppress(OSError):
        link.unlink(missing_ok=True)
        shutil.rmtree(folder)


def _has_room(folder: Path) -> bool:
    """Returns whether the folder's disk can take one more version."""
    with suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        sizes = [one.stat().st_size for one in folder.iterdir() if one.is_file()]
        os.posix_fallocate(file.fileno(), 0, 2 * max([1, *sizes]))
        return True
    return False
