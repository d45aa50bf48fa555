"""A copy-on-write view of the file system, built like a union mount."""

from __future__ import annotations

import os
import shutil
from collections.abc import Container
from pathlib import Path

_WHITEOUT = ".wh."  # Before a name, it hides that file or folder in the layers below.


class Overlay:
    """Lays folders over the root, and makes all changes in the first of them. Paths are absolute.

    All of its state is on the disk, so the ranks of a learner share it, and it outlasts a restart.
    """

    def __init__(self, layers: list[Path]) -> None:
        self._layers = [*layers, Path("/")]

    def find(self, path: Path) -> Path:
        """Returns where a path is read. For a folder, that is the lowest layer that has it."""
        if not (places := self._places(path)):
            return self._top(path) if os.path.lexists(path) else path
        return places[-1] if places[0].is_dir() else places[0]

    def entries(self, folder: Path, hidden: Container[Path] = ()) -> dict[str, os.DirEntry[str]]:
        """Lists a folder by name, without the real files that are `hidden`."""
        found: dict[str, os.DirEntry[str]] = {}
        for place in reversed(self._places(folder) or [self.find(folder)]):
            new = {one.name: one for one in os.scandir(place) if Path(one) not in hidden}
            found = {name: one for name, one in found.items() if _WHITEOUT + name not in new} | new
        return {name: one for name, one in found.items() if not name.startswith(_WHITEOUT)}

    def writable(self, path: Path, *, keeps_content: bool = False) -> Path:
        """Returns where a path is written."""
        old, new = self.find(path), self._top(path)
        (new if old.is_dir() else new.parent).mkdir(parents=True, exist_ok=True)
        if keeps_content and old != new and old.is_file():
            shutil.copyfile(old, new)
        return new

    def remove(self, path: Path) -> Path:
        """Removes a file or a whole folder if it exists, and returns where a new one is written."""
        (place := self._top(path)).parent.mkdir(parents=True, exist_ok=True)
        place.with_name(_WHITEOUT + place.name).touch()
        shutil.rmtree(place, ignore_errors=True)
        place.unlink(missing_ok=True)
        return place

    def move(self, source: Path, target: Path) -> None:
        found, place = self.find(source), self.remove(target)
        if found == self._top(source) and os.path.lexists(found):
            found.rename(place)
        elif found.is_dir() and not found.is_symlink():
            place.mkdir()
            for name in self.entries(source):
                self.move(source / name, target / name)
        elif os.path.lexists(found):
            shutil.copyfile(found, place, follow_symlinks=False)
        self.remove(source)

    def _top(self, path: Path) -> Path:
        return self._layers[0] / path.relative_to("/")

    def _places(self, path: Path) -> list[Path]:
        places = []
        for layer in self._layers:
            place, is_opaque = str(layer), False
            for name in path.parts[1:]:
                is_opaque = is_opaque or os.path.lexists(os.path.join(place, _WHITEOUT + name))
                if not os.path.lexists(place := os.path.join(place, name)):
                    break
            else:
                places.append(Path(place))
            if is_opaque:
                break
        return places
