"""`diloco export`: the global model as a safetensors file."""

from __future__ import annotations

import sys
from pathlib import Path

from diloco import _shards
from diloco._native import _C
from diloco._tools.weights_file import write_safetensors
from diloco.config import key_files


def run_export(
    source: str, file: Path, timeout_s: float, key_file: str | None = None, syncer_key_file: str | None = None
) -> int:
    """Exit status: 0 written, 1 no weights there, 2 wrong arguments."""
    damage: list[str] = []
    try:
        if Path(source).is_dir():
            weights, versions, damage = _C.read_stored_weights(source)
        elif "/" in source.removeprefix("tcp://") or ":" not in source:
            return _fail(f"'{source}' is neither a directory nor the HOST:PORT of a syncer", 2)
        else:
            keys = key_files(key_file, syncer_key_file)
            _shards.ask(source, timeout_s, keys, need_all=True)
            weights, versions = _C.ask_weights(source, timeout_s, keys)
    except ValueError as error:
        return _fail(str(error), 2)
    except OSError as error:  # ConnectionError is one
        return _fail(str(error), 1)
    for text in damage:
        print(f"diloco export: {text}", file=sys.stderr)
    try:
        write_safetensors(file, weights)
    except OSError as error:
        return _fail(f"cannot write {file}: {error.strerror}; choose a file in a writable directory", 2)
    numel = sum(tensor.numel() for _, tensor, _, _ in weights)
    oldest, newest = min(versions), max(versions)
    print(
        f"{file}: {len(weights)} tensors, {numel} parameters, {file.stat().st_size} bytes; "
        f"fragments of versions {oldest[0]}.{oldest[1]} to {newest[0]}.{newest[1]}"
    )
    return 0


def _fail(text: str, code: int) -> int:
    print(f"diloco export: {text}", file=sys.stderr)
    return code
