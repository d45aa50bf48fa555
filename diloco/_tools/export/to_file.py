"""A download straight into a safetensors file, with only a few pieces in memory."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

from diloco._tools.export.download import Download, Downloaded, Sink
from diloco._tools.export.held import Held
from diloco._tools.export.model_file import ModelFile


def to_file(download: Download, model: ModelFile, held: Held, file: Path) -> Downloaded:
    """Replaces `file` atomically."""
    draft = file.with_name(f"{file.name}.tmp.{os.getpid()}")

    def write(name: str, start: int, data: bytes) -> None:
        _write_at(draft, model.starts[name] + start, data)

    try:
        with draft.open("wb") as out:
            for start, data in model.known:
                _write_at(draft, start, data)
            done = download.into(Sink(model.specs, held.read, write, partial(os.fsync, out.fileno())))
        draft.replace(file)
    finally:
        draft.unlink(missing_ok=True)
    return done


def _write_at(file: Path, start: int, data: bytes) -> None:
    """No descriptor is shared, because a shard's thread may outlive a download that has failed."""
    with file.open("r+b") as out:
        out.seek(start)
        out.write(data)
