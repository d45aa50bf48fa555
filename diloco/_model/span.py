"""Shards that a DTensor cannot describe, because the ranks divide a tensor unevenly."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor


class Span(Tensor):
    """A tensor of `shape`, of which this rank of the default group holds `values`: the elements from `start` on, in
    row-major order. A parameter's are whole rows. Its optimizer state is flat, and has the elements of `state_range`.
    A Span only says where values lie, and nothing computes with it."""

    own: Tensor
    start: int
    state_range: range
    placements = ()

    def __new__(cls, values: Tensor, start: int, shape: Sequence[int], state_range: range = range(0)) -> Span:
        span = Tensor._make_wrapper_subclass(cls, shape, dtype=values.dtype, device=values.device)
        span.own, span.start, span.state_range = values, start, state_range
        return span

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Span:  # type: ignore[override]
        if function not in (torch.ops.aten.detach.default, torch.ops.aten.clone.default):
            raise TypeError(f"{function}: expected a whole tensor, got one rank's part; call its full_tensor()")
        span: Span = arguments[0]
        return span.with_values(function(span.own))

    def __repr__(self, *, tensor_contents: object = None) -> str:  # type: ignore[override]
        return f"Span({self.own}, start={self.start}, shape={tuple(self.shape)})"

    def with_values(self, values: Tensor) -> Span:
        return Span(values, self.start, self.shape, self.state_range)

    def offset(self) -> tuple[int, ...]:
        """Returns where this rank's values begin, in their own dimensions."""
        shape = self.own.shape
        if not shape or 0 in shape:
            return (0,) * len(shape)
        return (self.start // shape[1:].numel(), *(0 for _ in shape[1:]))

    def state_from(self, moment: Tensor) -> Span:
        """Returns a copy of this rank's part of a moment."""
        start, stop = self.state_range.start, self.state_range.stop
        return Span(moment.reshape(-1)[start:stop].clone(), start, self.shape)

    def full_tensor(self) -> Tensor:
        """Gathers the tensor from all ranks, which call it together. A scalar is on every rank already."""
        values = self.own
        if self.dim() == 0:
            return values
        full = values.new_zeros(self.numel(), device=dist.distributed_c10d._get_object_coll_device())
        full[self.start : self.start + values.numel()] = values.reshape(-1)
        dist.all_reduce(full)
        return full.view(self.shape)


def device_of_collectives(tensor: Tensor) -> torch.device:
    """Returns where the default process group can move a tensor. NCCL cannot move one that ZeRO has offloaded."""
    kinds = [device.type for device in dist.distributed_c10d._get_default_group()._device_types]
    return tensor.device if tensor.device.type in kinds else torch.device(kinds[0])
