"""Writes a safetensors file piece by piece, with only a few pieces in memory."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from diloco._checkpoint.atomic import replacing, sync, write_behind
from diloco._checkpoint.export.constants import apply_constants
from diloco._checkpoint.export.extra_files import constants_of
from diloco._checkpoint.export.model_file import ModelFile


class Draft(NamedTuple):
    model: ModelFile
    file: Path

    def write(self, name: str, start: int, data: bytes | memoryview) -> None:
        write_at(self.file, self.model.starts[name] + start, data)

    def write_f32(self, name: str, start: int, data: bytes | memoryview) -> None:
        """Rounds and writes values. Both the bytes and their place are those of the unrounded tensor."""
        from diloco._checkpoint.export import numbers

        spec = self.model.specs[name]
        self.write(name, start // 4 * spec.number_bytes, numbers.to_file(data, spec.number_dtype, buffer=spec.buffer))

    def flush(self) -> None:
        sync(self.file)


@contextmanager
def drafted(model: ModelFile, file: Path, extra_files: Path | None) -> Iterator[Draft]:
    """Replaces `file` atomically if the block succeeds. It gets the changed constants of that directory."""
    with replacing(file) as draft:
        draft.write_bytes(b"")
        for start, data in model.known:
            write_at(draft, start, data)
        yield Draft(model, draft)
        if extra_files:
            apply_constants(draft, model, constants_of(extra_files))


def write_at(file: Path, start: int, data: bytes | memoryview) -> None:
    """Writes into a file. It shares no descriptor, because a shard's thread may outlive a failed download."""
    with file.open("r+b") as out:
        out.seek(start)
        write_behind(out, data)
