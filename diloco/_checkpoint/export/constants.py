"""Puts a script's changed constants into an export. Their files may come from another site, so they are checked."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

from diloco._base.errors import log_warning, name_list
from diloco._base.safetensors import DTYPES
from diloco._checkpoint.export.extra_files import PINNED
from diloco._checkpoint.export.model_file import ModelFile
from diloco._checkpoint.export.splice import StoredTensor, metadata_of, splice, tensors_in

_PIECE = 4 << 20
# The largest bit pattern without its sign that is no NaN.
_LARGEST = {
    "float64": 0x7FF0 << 48,
    "float32": 0x7F80 << 16,
    "bfloat16": 0x7F80,
    "float16": 0x7C00,
    "float8_e5m2": 0x7C,
    "float8_e4m3fn": 0x7E,
}


def apply_constants(export: Path, model: ModelFile, files: Iterable[Path]) -> None:
    """Rewrites the export. A file that is damaged, or has more than buffers and masks, is left out with a warning."""
    changed: dict[str, StoredTensor] = {}
    dropped: set[str] = set()
    for file in files:
        try:
            if file.name == PINNED:
                _pin(export, model, file)
                continue
            tensors, names = _checked(file, model)
        except (ValueError, RecursionError) as error:
            log_warning("export-names", "the model keeps the run's constants, and not those in %s: %s", file, error)
        else:
            changed, dropped = changed | tensors, dropped | names
    if changed or dropped:
        kept = {name: one for name, one in (tensors_in(export) | changed).items() if name not in dropped}
        splice(export, kept, {alias: name for alias, name in metadata_of(export).items() if name in kept})


def _pin(export: Path, model: ModelFile, file: Path) -> None:
    """Writes the file's elements into the exported parameters, except for those that are NaN."""
    import numpy as np

    tensors, exported = tensors_in(file), tensors_in(export)
    for name, tensor in tensors.items():
        spec = model.specs.get(name)
        if not spec or spec.buffer or tensor.dtype not in _LARGEST or tensor[:2] != exported[name][:2]:
            raise ValueError(f"expected the dtypes and shapes of the run's parameters, got another in {name!r}")
    source, target = np.memmap(file, mode="r"), np.memmap(export, mode="r+")
    for name, tensor in tensors.items():
        (theirs,), (ours,), kind = tensor.ranges, exported[name].ranges, f"u{DTYPES[tensor.dtype].itemsize}"
        for at in range(0, len(theirs), _PIECE):
            size = min(_PIECE, len(theirs) - at)
            bits = source[theirs.start + at :][:size].view(kind)
            np.copyto(target[ours.start + at :][:size].view(kind), bits, where=bits << 1 >> 1 < _LARGEST[tensor.dtype])
    target.flush()


def _checked(file: Path, model: ModelFile) -> tuple[dict[str, StoredTensor], set[str]]:
    """Returns the file's tensors, and the names that it drops. Their shapes may be new, as with a longer context."""
    tensors, dropped = tensors_in(file), json.loads(metadata_of(file).get("dropped", "[]"))
    if not (isinstance(dropped, list) and all(isinstance(name, str) for name in dropped)):
        raise ValueError("expected a list of the names that it drops")
    trained = {name for spec in model.specs.values() if not spec.buffer for name in (spec.name, *spec.aliases)}
    if parameters := (trained & {*tensors, *dropped}) | (model.frozen & tensors.keys()):
        raise ValueError(f"expected only buffers and masks, got the parameters {name_list(sorted(parameters))}")
    for name, tensor in tensors.items():
        _check_values(name, tensor, is_buffer=name in model.specs)
    return tensors, set(dropped)


def _check_values(name: str, tensor: StoredTensor, *, is_buffer: bool) -> None:
    import numpy as np

    dtype, (place,) = "float32" if tensor.dtype == "complex64" else tensor.dtype, tensor.ranges
    bits = np.memmap(tensor.file, mode="r")[place.start : place.stop].view(f"u{DTYPES[dtype].itemsize}")
    if dtype in _LARGEST and (bits << 1 >> 1 > _LARGEST[dtype]).any():
        raise ValueError(f"expected numbers in {name!r}, got NaN")
    if not is_buffer and len(np.unique(bits)) > 3:  # A mask has two values, and zero may have either sign.
        raise ValueError(f"expected only the run's buffers and masks, got {name!r}")
