"""The file of `--reuse`. It is not trusted: a piece counts only if the syncer finds its checksum right."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from diloco._base.safetensors import DTYPES, read_head
from diloco._checkpoint.export.model_file import ModelFile


class Held:
    """Reads pieces of an earlier export. It calls `say` if the file is of no use."""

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
        """Returns these bytes of a tensor, or none if the file does not have them all. Any thread may call it."""
        if self._path is None or name not in self._starts:
            return b""
        try:
            with self._path.open("rb", buffering=0) as file:
                data = os.pread(file.fileno(), size, self._starts[name] + start)
        except OSError:
            return b""
        return data if len(data) == size else b""


def _starts_in(path: Path, model: ModelFile) -> dict[str, int]:
    """Returns where the tensors begin that have the model's dtype and shape, under any of their names."""
    (head, begin), size = read_head(path), path.stat().st_size
    starts = {}
    for spec in model.specs.values():
        for name in (*spec.aliases, spec.name):
            match head.get(name):
                case {"dtype": code, "shape": spec.file_shape, "data_offsets": [int(start), _]}:
                    if code == DTYPES[spec.dtype].code and 0 <= start <= size:
                        starts[spec.name] = begin + start
    if not starts:
        raise ValueError("it has no tensor with the name, dtype and shape of one of the run's")
    return starts
