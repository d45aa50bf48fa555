"""The forms in which buffers travel (csrc/diloco/fragment/buffers.h) and constant masks are stored."""

from __future__ import annotations

import base64
import json
import math
import zlib
from collections.abc import Iterable, Iterator

import numpy as np
import torch
from torch import Tensor

from diloco._native import _C
from diloco.parameters import dtype_name

Stored = tuple[str, Tensor, list[str], str]  # name, values, other names of the same tensor, dtype in the model

LARGEST_MASK_BYTES = 1 << 30
LONGEST_MASK_TEXT = 16000  # the handshake's limit
_FLOATS = (torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.complex64)
INTEGERS = (torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool)
DTYPES = {dtype_name(dtype): dtype for dtype in (*_FLOATS, *INTEGERS)}


def numbers_of(values: Tensor) -> Tensor:
    """A view with the numbers that travel. A last dimension has an integer's bytes, or a complex number's parts."""
    if values.is_floating_point():
        return values
    if values.is_complex():
        return torch.view_as_real(values)
    return values.unsqueeze(-1).view(torch.uint8)


def hide_infinities(numbers: Tensor) -> None:
    numbers.nan_to_num_(math.nan, _C.BUFFER_INFINITY, -_C.BUFFER_INFINITY)


def with_infinities(numbers: Tensor) -> Tensor:
    return torch.where(numbers.abs() == _C.BUFFER_INFINITY, numbers * math.inf, numbers)


def from_numbers(numbers: Tensor, dtype: torch.dtype) -> Tensor:
    if dtype in INTEGERS:
        return numbers.to(torch.uint8).view(dtype).squeeze(-1)
    numbers = with_infinities(numbers)
    return torch.view_as_complex(numbers) if dtype.is_complex else numbers.to(dtype)


def pack_mask(mask: Tensor, aliases: list[str]) -> str:
    """Stores how each element differs from the one before it on its diagonal. One pass of zlib shrinks that at most a
    thousandfold, and leaves a pattern for the second."""
    data = mask.cpu().contiguous().view(-1).view(torch.uint8).numpy()
    period = (mask.shape[-1] + 1) * mask.element_size()
    rows = np.pad(data, (0, -len(data) % period)).reshape(-1, period)
    rows[1:] = rows[1:] ^ rows[:-1]
    packed = base64.b64encode(zlib.compress(zlib.compress(rows.data))).decode()
    return json.dumps([dtype_name(mask.dtype), mask.shape, aliases, packed])


def _unpack_mask(text: str) -> tuple[Tensor, list[str]]:
    name, shape, aliases, packed = json.loads(text)
    data, dtype = base64.b64decode(packed), DTYPES[name]
    for _ in range(2):
        data = zlib.decompressobj().decompress(data, 2 * LARGEST_MASK_BYTES)
    rows = np.frombuffer(data, np.uint8).reshape(-1, (shape[-1] + 1) * dtype.itemsize)
    flat = torch.from_numpy(np.bitwise_xor.accumulate(rows)).view(-1).view(dtype)
    return flat[: math.prod(shape)].view(shape), [str(alias) for alias in aliases]


def restored(weights: Iterable[Stored]) -> Iterator[Stored]:
    """The native weights with buffers and masks as the model has them. Parameters stay in float32."""
    for name, values, aliases, form in weights:
        kind, _, rest = form.partition(" ")
        if not rest:
            yield name, values, aliases, form
            continue
        try:
            own, names = _unpack_mask(rest) if kind == "mask" else (from_numbers(values, DTYPES[rest]), aliases)
        except (LookupError, TypeError, ValueError, RuntimeError, zlib.error) as error:
            raise ValueError(
                f"buffer '{name}' is not stored in a form that this version knows ({error!r}); use the version of "
                "diloco that the learners have"
            ) from None
        yield name, own, names, dtype_name(own.dtype)
