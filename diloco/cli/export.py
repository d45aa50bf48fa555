"""`diloco export`: the global model as a safetensors file."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from pathlib import Path

import torch
from torch import Tensor

from diloco import _shards
from diloco._native import _C
from diloco.config import key_files
from diloco.recovery.safetensors_header import lay_out

Named = tuple[str, Tensor, list[str], str]  # name, f32 values, other names of the same tensor, dtype of the parameter


def run_export(
    source: str, file: Path, timeout_s: float, key_file: str | None = None, syncer_key_file: str | None = None
) -> int:
    """Exit status: 0 written, 1 no weights there, 2 wrong arguments."""
    damage: list[str] = []
    try:
        if Path(source).is_dir():
            weights, versions, damage = _C.read_stored_weights(source)
        elif "/" in source or ":" not in source:
            return _fail(f"'{source}' is no folder, and no HOST:PORT of a syncer", 2)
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
        return _fail(f"cannot write {file}: {error.strerror}; choose a file in a folder you may write", 2)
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


def write_safetensors(path: Path, weights: Iterable[Named]) -> None:
    """Each tensor once, in its parameter's dtype. Other names of a tied one are in the metadata, as
    `safetensors.torch.save_model` has them and `load_model` wants them. One tensor at a time is in memory twice."""
    by_name = {name: (tensor, getattr(torch, dtype), aliases) for name, tensor, aliases, dtype in weights}
    head, places = lay_out(
        {name: (dtype, tensor.shape) for name, (tensor, dtype, _) in by_name.items()},
        {alias: name for name, (_, _, aliases) in by_name.items() for alias in aliases},
    )
    draft = path.with_name(f"{path.name}.tmp.{os.getpid()}")
    try:
        with draft.open("wb") as out:
            out.write(head)
            for tensor, dtype, _ in (by_name[name] for name in places):
                out.write(tensor.to(dtype).reshape(-1).view(torch.uint8).numpy().data)
            out.flush()
            os.fsync(out.fileno())
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)
