"""The dispatcher operators torch.ops.diloco.*: fake kernels, so that torch.compile and torch.library.opcheck can trace
them. Schemas are in csrc/diloco/torch/ops/ops.cpp; none has a gradient, they run under no_grad."""

from __future__ import annotations

import torch
from torch import Tensor

from diloco import _C as _C  # registers the operators

# These only write into their arguments, so tracing has no result to make up.
for _name in (
    "fragment_diff",
    "fragment_adopt",
    "fragment_encode",
    "fragment_decode",
    "mean_merge",
    "rda_merge",
    "outer_step",
):
    torch.library.register_fake(f"diloco::{_name}", lambda *_, **__: None)


@torch.library.register_fake("diloco::fragment_norms")  # type: ignore[untyped-decorator]
def _fragment_norms(payload: Tensor, byte_offsets: list[int], numels: list[int], codecs: list[int]) -> Tensor:
    return payload.new_empty((len(numels),), dtype=torch.float64)


@torch.library.register_fake("diloco::isotropic")  # type: ignore[untyped-decorator]
def _isotropic(matrices: Tensor, gain: float = 1.0) -> Tensor:
    return matrices.new_empty(matrices.shape)
