"""The head of a safetensors file, without torch. A dtype is torch's, or its name."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

_LONGEST_HEAD = 100_000_000  # the format's own limit


class Dtype(NamedTuple):
    code: str
    itemsize: int


DTYPES = {
    "float64": Dtype("F64", 8),
    "float32": Dtype("F32", 4),
    "float16": Dtype("F16", 2),
    "bfloat16": Dtype("BF16", 2),
    "float8_e4m3fn": Dtype("F8_E4M3", 1),
    "float8_e5m2": Dtype("F8_E5M2", 1),
    "complex64": Dtype("C64", 8),
    "int64": Dtype("I64", 8),
    "int32": Dtype("I32", 4),
    "int16": Dtype("I16", 2),
    "int8": Dtype("I8", 1),
    "uint8": Dtype("U8", 1),
    "bool": Dtype("BOOL", 1),
}


def lay_out(
    tensors: Mapping[str, tuple[object, Sequence[int]]], metadata: Mapping[str, str]
) -> tuple[bytes, dict[str, slice]]:
    """Returns the head, and the bytes behind it that each tensor takes. The widest come first, so all are aligned."""
    header: dict[str, object] = {"__metadata__": {"format": "pt", **metadata}}
    places, end = {}, 0
    typed = [(name, DTYPES[str(dtype).removeprefix("torch.")], shape) for name, (dtype, shape) in tensors.items()]
    for name, dtype, shape in sorted(typed, key=lambda one: -one[1].itemsize):
        start, end = end, end + math.prod(shape) * dtype.itemsize
        header[name] = {"dtype": dtype.code, "shape": list(shape), "data_offsets": [start, end]}
        places[name] = slice(start, end)
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text, places


def read_head(path: Path) -> tuple[dict[str, Any], int]:
    """Returns the tensors' entries, which are unchecked, and the byte from which their offsets count."""
    size = path.stat().st_size
    if not path.is_file():
        raise ValueError("it is not a regular file")
    with path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        head = json.loads(file.read(length)) if 0 < length <= min(size, _LONGEST_HEAD) else None
    if not isinstance(head, dict):
        raise ValueError("it does not begin like a safetensors file")
    head.pop("__metadata__", None)
    return head, 8 + length
