"""The forms in which buffers travel (csrc/diloco/fragment/buffers.h) and constant masks are stored."""

from __future__ import annotations

import base64
import json
import math
import zlib
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from diloco._native import _C
from diloco.parameters import dtype_name

Stored = tuple[str, Tensor, list[str], str]  # name, values, other names of the same tensor, dtype in the model

LARGEST_MASK_BYTES = 1 << 31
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
    """One pass shrinks a mask at most a thousandfold, and leaves a pattern for the second."""
    data = mask.cpu().reshape(-1).view(torch.uint8).numpy().data
    packed = base64.b64encode(zlib.compress(zlib.compress(data))).decode()
    return json.dumps([dtype_name(mask.dtype), mask.shape, aliases, packed])


def _unpack_mask(text: str) -> tuple[Tensor, list[str]]:
    dtype, shape, aliases, packed = json.loads(text)
    data = base64.b64decode(packed)
    for _ in range(2):
        data = zlib.decompressobj().decompress(data, LARGEST_MASK_BYTES)
    return torch.frombuffer(bytearray(data), dtype=DTYPES[dtype]).view(shape), [str(alias) for alias in aliases]


def restored(weights: Iterable[Stored]) -> Iterator[Stored]:
    """The native weights with buffers and masks as the model has them. Parameters stay in float32."""
    for name, values, aliases, form in weights:
        kind, _, rest = form.partition(" ")
        if not rest:
            yield name, values, aliases, form
            continue
        try:
            own, names = _unpack_mask(rest) if kind == "mask" else (from_numbers(values, DTYPES[rest]), aliases)
        except (KeyError, TypeError, ValueError, RuntimeError, zlib.error) as error:
            raise ValueError(
                f"buffer '{name}' is not stored in a form that this version knows ({error!r}); use the version of "
                "diloco that the learners have"
            ) from None
        yield name, own, names, dtype_name(own.dtype)
