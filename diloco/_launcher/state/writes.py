"""Tells from the files of a run how far its processes have come with writing."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path

from diloco._checkpoint.run_directory import RunDirectory

_PROBE_BYTES = 64 << 20


def written_since(run: RunDirectory, unix_time: float) -> int:
    """Returns the bytes of the weights, states and models that have changed since then. A draft may have holes."""
    return sum(min(one.st_size, 512 * one.st_blocks) for one in _files(run) if one.st_mtime >= unix_time)


def bytes_held(run: RunDirectory) -> int:
    return sum({one.st_ino: one.st_size for one in _files(run)}.values())


def last_write(run: RunDirectory) -> float:
    return max((one.st_mtime for one in _files(run)), default=0.0)


def _files(run: RunDirectory) -> Iterator[os.stat_result]:
    folders = [run.path / "state", run.endings, *run.path.glob("model*")]
    folders += chain.from_iterable((one.weights, one.learner_states) for one in run.timelines())
    below = (Path(parent, name) for folder in folders for parent, _, names in os.walk(folder) for name in names)
    for file in chain(below, run.path.glob("*.safetensors*")):
        with suppress(OSError):
            yield file.stat()


def time_to_write(folder: Path, size: int) -> float:
    """Estimates it from a short write. Returns 0 for a size that is not worth one, and on a full disk."""
    if size > _PROBE_BYTES:
        with suppress(OSError), tempfile.TemporaryFile(dir=folder, buffering=0) as file:
            block, began = os.urandom(1 << 20), time.monotonic()
            written = sum(file.write(block) for _ in range(_PROBE_BYTES // len(block)))
            os.fsync(file.fileno())
            return (time.monotonic() - began) * size / written
    return 0.0
