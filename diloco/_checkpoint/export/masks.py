"""Constant masks and small frozen tensors as the short texts that a handshake carries. Reading them needs no torch."""

from __future__ import annotations

import base64
import json
import math
import zlib
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from diloco._base.safetensors import DTYPES

LARGEST_MASK_BYTES = 1 << 30
LONGEST_MASK_TEXT = 16000  # Every layer may have one.


class Mask(NamedTuple):
    dtype: str
    shape: list[int]
    aliases: list[str]
    data: NDArray[np.uint8]


def pack(mask: Mask) -> str:
    """Stores how each element differs from the one before it on its diagonal. One pass of zlib shrinks that at most a
    thousandfold, and leaves a pattern for the second."""
    period = ([1, *mask.shape][-1] + 1) * DTYPES[mask.dtype].itemsize
    rows = np.pad(mask.data, (0, -len(mask.data) % period)).reshape(-1, period)
    rows[1:] = rows[1:] ^ rows[:-1]
    packed = base64.b64encode(zlib.compress(zlib.compress(rows.data))).decode()
    return json.dumps([mask.dtype, mask.shape, mask.aliases, packed])


def unpack(text: str) -> Mask:
    """Decodes a mask. Raises ValueError for a text that pack() has not made."""
    try:
        dtype, shape, aliases, packed = json.loads(text)
        data, itemsize = base64.b64decode(packed), DTYPES[dtype].itemsize
        for _ in range(2):
            data = zlib.decompressobj().decompress(data, 2 * LARGEST_MASK_BYTES)
        rows = np.frombuffer(data, np.uint8).reshape(-1, ([1, *shape][-1] + 1) * itemsize)
        values = np.bitwise_xor.accumulate(rows).ravel()[: math.prod(shape) * itemsize].reshape(*shape, itemsize)
        return Mask(dtype, list(values.shape[:-1]), [str(alias) for alias in aliases], values.ravel())
    except (LookupError, TypeError, zlib.error) as error:
        raise ValueError(error) from None
