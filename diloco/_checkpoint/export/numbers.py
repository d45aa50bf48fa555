"""Converts between the f32 numbers in which buffers and 64-bit parameters travel and their bytes in a file.

`diloco._model.values.forms` does the same for tensors.
"""

from __future__ import annotations

import numpy as np

from diloco._base.light import light

_INFINITY = np.float32(light.BUFFER_INFINITY)


def to_file(travelled: bytes | memoryview, dtype: str, *, buffer: bool) -> memoryview:
    values = np.frombuffer(travelled, np.float32)
    with np.errstate(all="ignore"):
        if buffer:
            values = np.where(np.abs(values) == _INFINITY, values * np.float32(np.inf), values)
        if dtype != "bfloat16":
            return values.astype(dtype, copy=False).view(np.uint8).data
        bits = values.view(np.uint32)
        return ((bits + 0x7FFF + (bits >> 16 & 1)) >> 16).astype(np.uint16).view(np.uint8).data


def from_file(stored: bytes, dtype: str, *, buffer: bool) -> bytes:
    with np.errstate(all="ignore"):
        if dtype == "bfloat16":
            values = (np.frombuffer(stored, np.uint16).astype(np.uint32) << 16).view(np.float32)
        else:
            values = np.frombuffer(stored, dtype).astype(np.float32)
        return (np.where(np.isinf(values), np.copysign(_INFINITY, values), values) if buffer else values).tobytes()
