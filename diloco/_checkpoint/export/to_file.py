"""Writes a safetensors file piece by piece, with only a few pieces in memory."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from diloco._checkpoint.atomic import replacing, sync
from diloco._checkpoint.export.constants import apply_constants
from diloco._checkpoint.export.model_file import ModelFile
from diloco._checkpoint.export.supplements import constants_of


class Draft(NamedTuple):
    model: ModelFile
    file: Path

    def write(self, name: str, start: int, data: bytes) -> None:
        write_at(self.file, self.model.starts[name] + start, data)

    def write_f32(self, name: str, start: int, data: bytes) -> None:
        """Both the bytes and their place are those of the unrounded tensor."""
        from diloco._checkpoint.export import numbers

        spec = self.model.specs[name]
        self.write(name, start // 4 * spec.number_bytes, numbers.to_file(data, spec.number_dtype, buffer=spec.buffer))

    def flush(self) -> None:
        sync(self.file)


@contextmanager
def drafted(model: ModelFile, file: Path, supplements: Path | None) -> Iterator[Draft]:
    """Replaces `file` atomically if the block succeeds. It gets the changed constants of that directory."""
    with replacing(file) as draft:
        draft.write_bytes(b"")
        for start, data in model.known:
            write_at(draft, start, data)
        yield Draft(model, draft)
        if supplements:
            apply_constants(draft, model, constants_of(supplements))


def write_at(file: Path, start: int, data: bytes) -> None:
    """No descriptor is shared, because a shard's thread may outlive a download that has failed."""
    with file.open("r+b") as out:
        out.seek(start)
        out.write(data)
