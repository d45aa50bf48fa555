"""The head of a safetensors file, for writers that put the tensors behind it themselves. The library's own writer needs
every tensor contiguous on the host and then copies all of them again; it does the reading."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch

from diloco._base import safetensors as _safetensors

DTYPES = {getattr(torch, name): dtype.code for name, dtype in _safetensors.DTYPES.items()}


def lay_out(
    tensors: Mapping[str, tuple[torch.dtype, Sequence[int]]], metadata: Mapping[str, str]
) -> tuple[bytes, dict[str, slice]]:
    """The head, and which bytes behind it each tensor takes, in their order: widest first, so all are aligned."""
    named = {name: (str(dtype).removeprefix("torch."), shape) for name, (dtype, shape) in tensors.items()}
    return _safetensors.lay_out(named, metadata)
