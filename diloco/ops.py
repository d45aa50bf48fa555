"""The dispatcher operators torch.ops.diloco.*: fake kernels, so that torch.compile and torch.library.opcheck can trace
them. Schemas are in csrc/diloco/torch/ops/ops.cpp; none has a gradient, they run under no_grad."""

from __future__ import annotations

import torch
from torch import Tensor

from diloco import _C as _C  # registers the operators


@torch.library.register_fake("diloco::fragment_diff")  # type: ignore[untyped-decorator]
def _fragment_diff(
    params: list[Tensor], anchors: list[Tensor], out: Tensor, byte_offsets: list[int], codecs: list[int]
) -> None:
    return None


@torch.library.register_fake("diloco::fragment_adopt")  # type: ignore[untyped-decorator]
def _fragment_adopt(
    params: list[Tensor],
    anchors: list[Tensor],
    next: list[Tensor],
    sent: list[Tensor] | None,
    formula: str,
    alpha: float,
    finite: Tensor | None = None,
) -> None:
    return None


@torch.library.register_fake("diloco::fragment_encode")  # type: ignore[untyped-decorator]
def _fragment_encode(
    dense: Tensor, payload: Tensor, byte_offsets: list[int], numels: list[int], codecs: list[int]
) -> None:
    return None


@torch.library.register_fake("diloco::fragment_decode")  # type: ignore[untyped-decorator]
def _fragment_decode(
    payload: Tensor, dense: Tensor, byte_offsets: list[int], numels: list[int], codecs: list[int]
) -> None:
    return None


@torch.library.register_fake("diloco::fragment_norms")  # type: ignore[untyped-decorator]
def _fragment_norms(payload: Tensor, byte_offsets: list[int], numels: list[int], codecs: list[int]) -> Tensor:
    return payload.new_empty((len(numels),), dtype=torch.float64)


@torch.library.register_fake("diloco::mean_merge")  # type: ignore[untyped-decorator]
def _mean_merge(
    payloads: list[Tensor],
    weights: Tensor,
    out: Tensor,
    byte_offsets: list[int],
    numels: list[int],
    codecs: list[int],
) -> None:
    return None


@torch.library.register_fake("diloco::rda_merge")  # type: ignore[untyped-decorator]
def _rda_merge(
    payloads: list[Tensor],
    weights: Tensor,
    out: Tensor,
    byte_offsets: list[int],
    numels: list[int],
    codecs: list[int],
    rda: list[bool],
    gram: bool = False,
) -> None:
    return None


@torch.library.register_fake("diloco::isotropic")  # type: ignore[untyped-decorator]
def _isotropic(matrices: Tensor, gain: float = 1.0) -> Tensor:
    return matrices.new_empty(matrices.shape)


@torch.library.register_fake("diloco::outer_step")  # type: ignore[untyped-decorator]
def _outer_step(gradient: Tensor, theta: Tensor, state: Tensor | None, settings: str, step: int) -> None:
    return None
