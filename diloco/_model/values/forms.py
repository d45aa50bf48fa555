"""The forms in which buffers travel (csrc/diloco/fragment/buffers.h) and constant masks are stored."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from diloco._checkpoint.export import masks
from diloco._model.native import _C
from diloco._model.parameters import dtype_name

Stored = tuple[str, Tensor, list[str], str]  # name, values, other names of the same tensor, dtype in the model

_FLOATS = (torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.complex64)
INTEGERS = (torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool)
DTYPES = {dtype_name(dtype): dtype for dtype in (*_FLOATS, *INTEGERS)}


def numbers_of(values: Tensor) -> Tensor:
    """Returns a view with the numbers that travel.

    A last dimension has an integer's bytes, or a complex number's parts.
    """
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
    data = mask.cpu().contiguous().view(-1).view(torch.uint8).numpy()
    return masks.pack(masks.Mask(dtype_name(mask.dtype), list(mask.shape), aliases, data))


def unpack_mask(text: str) -> tuple[Tensor, list[str]]:
    mask = masks.unpack(text)
    return torch.from_numpy(mask.data).view(DTYPES[mask.dtype]).view(mask.shape), mask.aliases


def restored(weights: Iterable[Stored]) -> Iterator[Stored]:
    """Yields the native weights with buffers and masks as the model has them. Parameters stay in float32."""
    for name, values, aliases, form in weights:
        kind, _, rest = form.partition(" ")
        if not rest:
            yield name, values, aliases, form
            continue
        try:
            own, names = unpack_mask(rest) if kind == "mask" else (from_numbers(values, DTYPES[rest]), aliases)
        except (LookupError, TypeError, ValueError, RuntimeError) as error:
            raise ValueError(
                f"buffer '{name}' is not stored in a form that this version knows ({error!r}); use the version of "
                "diloco that the learners have"
            ) from None
        yield name, own, names, dtype_name(own.dtype)
