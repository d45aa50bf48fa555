"""The file of `--reuse`. Nothing in it is believed: a piece counts only if the syncer finds its checksum right."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path

from diloco._safetensors import DTYPES
from diloco._tools.export.model_file import ModelFile

_LONGEST_HEAD = 100_000_000  # the format's own limit


class Held:
    """Calls `say` if the file is of no use."""

    def __init__(self, path: Path | None, model: ModelFile, say: Callable[[str], None]) -> None:
        self._path = path
        self._starts: dict[str, int] = {}
        if path is None:
            return
        try:
            self._starts = _starts_in(path, model)
        except (OSError, ValueError, RecursionError) as error:
            say(f"everything is downloaded, since {path} cannot be reused: {getattr(error, 'strerror', error)}")

    def read(self, name: str, start: int, size: int) -> bytes:
        """These bytes of a tensor, or none if the file does not have them all. Any thread may call it."""
        if self._path is None or name not in self._starts:
            return b""
        try:
            with self._path.open("rb", buffering=0) as file:
                data = os.pread(file.fileno(), size, self._starts[name] + start)
        except OSError:
            return b""
        return data if len(data) == size else b""


def _starts_in(path: Path, model: ModelFile) -> dict[str, int]:
    """Where the tensors begin that have the model's dtype and shape, under any of their names."""
    size = path.stat().st_size
    if not path.is_file():
        raise ValueError("it is not a regular file")
    with path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        head = json.loads(file.read(length)) if 0 < length <= min(size, _LONGEST_HEAD) else None
    if not isinstance(head, dict):
        raise ValueError("it does not begin like a safetensors file")
    starts = {}
    for spec in model.specs.values():
        for name in (*spec.aliases, spec.name):
            match head.get(name):
                case {"dtype": code, "shape": spec.file_shape, "data_offsets": [int(start), _]}:
                    if code == DTYPES[spec.dtype].code and 0 <= start <= size:
                        starts[spec.name] = 8 + length + start
    if not starts:
        raise ValueError("it has no tensor with the name, dtype and shape of one of the run's")
    return starts
