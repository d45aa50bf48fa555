"""A directory of copies, each of which several processes write without waiting for each other.

    WRITER@LIFE@COUNT/part-N.safetensors
                      part-N.json           its note, with checksums

A note is written when its part is on the disk, and a copy is whole once it has all notes. An older copy is removed only
then, so a crash at any moment leaves a whole one.
"""

from __future__ import annotations

import json
import shutil
import time
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from diloco._synced import fault_of, move_synced, replace_synced, sync, write_synced

FORMAT = 1
WEIGHTS_KEPT = 2  # copies
_QUIET_S = 3.0
Note = dict[str, Any]


class Copy(NamedTuple):
    folder: Path
    notes: list[Note]  # by part

    @property
    def note(self) -> Note:
        return self.notes[0]

    @property
    def files(self) -> list[Path]:
        return [self.folder / f"part-{part}.safetensors" for part in range(len(self.notes))]

    def fault(self, parts: slice = slice(None)) -> str:
        """Empty if these parts are as they were written."""
        faults = map(fault_of, self.files[parts], [note["sha256"] for note in self.notes[parts]])
        return next(filter(None, faults), "")


def whole_copies(shelf: Path) -> list[Copy]:
    """The best comes first. Within the timeline that was last written, more outer steps outrank a later time."""
    found = sorted(filter(None, map(_whole, shelf.glob("*@*@*"))), key=lambda copy: -copy.note["time"])

    def rank(copy: Copy) -> tuple[bool, int]:
        is_past = copy.note.get("timeline") != found[0].note.get("timeline")
        return is_past, -sum(steps for _, steps in copy.note.get("versions", ()))

    return sorted(found, key=rank)


def is_being_written(shelf: Path) -> bool:
    """Whether a copy that is not whole has just grown."""
    files = (file for folder in shelf.glob("*@*@*") if not _whole(folder) for file in folder.iterdir())
    with suppress(OSError):
        return any(abs(time.time() - file.stat().st_mtime) < _QUIET_S for file in files)
    return False


class PartWriter:
    """The processes of one `life` of a writer agree on a rising `count`, which names each of their copies."""

    def __init__(self, shelf: Path, writer: str, life: str, *, part: int = 0, parts: int = 1, keep: int) -> None:
        self._shelf, self._writer, self._life = shelf, writer, life
        self._part, self._parts, self._keep = part, parts, keep
        self.last = 0  # the count of the last part that was written

    def put(self, count: int, content: Path | Iterable[bytes | memoryview], note: Mapping[str, Any]) -> None:
        """A file is moved into the copy. OSError if it cannot be written. The earlier copies then stay."""
        if count <= self.last:
            return
        earlier, folder = whole_copies(self._shelf), self._shelf / f"{self._writer}@{self._life}@{count}"
        self._remove_unfinished({copy.folder for copy in earlier})
        now = max([time.time(), *(copy.note["time"] + 1e-3 for copy in earlier)])  # another host's clock may be ahead
        file = folder / f"part-{self._part}.safetensors"
        try:
            folder.mkdir(parents=True, exist_ok=True)
            sha256 = move_synced(content, file) if isinstance(content, Path) else write_synced(file, content)
            own = {**note, "format": FORMAT, "parts": self._parts, "time": now, "sha256": sha256}
            sync(self._shelf)
            replace_synced(file.with_suffix(".json"), json.dumps(own | {"crc": _crc(own)}) + "\n")
        except OSError as error:
            if isinstance(error, FileNotFoundError) and len(whole_copies(self._shelf)) >= self._keep:
                return  # It had just become whole, and another writer has removed it in favour of better ones.
            with suppress(OSError):
                file.with_suffix(".json").unlink(missing_ok=True)
                file.unlink()
            raise
        self.last = count
        for copy in whole_copies(self._shelf)[self._keep :]:
            shutil.rmtree(copy.folder, ignore_errors=True)

    def _remove_unfinished(self, whole: set[Path]) -> None:
        """Other parts may still be writing the last copy, or a later one."""
        for folder in set(self._shelf.glob(f"{self._writer}@*@*")) - whole:
            _, life, count = folder.name.rsplit("@", 2)
            if life != self._life or int(count) < self.last:
                shutil.rmtree(folder, ignore_errors=True)


def _whole(folder: Path) -> Copy | None:
    with suppress(OSError, ValueError, KeyError, TypeError):
        first = _note(folder, 0)
        return Copy(folder, [first, *(_note(folder, part) for part in range(1, first["parts"]))])
    return None


def _note(folder: Path, part: int) -> Note:
    note = dict(json.loads((folder / f"part-{part}.json").read_text()))
    if note.pop("crc") != _crc(note) or note["format"] != FORMAT:
        raise ValueError
    return note


def _crc(note: Note) -> int:
    return zlib.crc32(json.dumps(note).encode())
