"""Tensors travel contiguous and arrive on the CPU. This gives them back their strides, device and sharding."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from diloco._model.dist.parallelism import box_of
from diloco._model.dtensor import is_sharded, like, local
from diloco._model.parameters import Parameter, has_plain_storage
from diloco._model.state.serialise import Shard


def strided_like(values: Tensor, tensor: Tensor, device: torch.device | None = None) -> Tensor:
    """Copies values into a tensor's layout. Fused optimizers walk through a parameter and its moments together."""
    device = device or values.device
    if values.shape != tensor.shape or not has_plain_storage(tensor):
        return values.to(device, copy=True)
    return torch.empty_like(tensor, dtype=values.dtype, device=device).copy_(values)


def placed_like(saved: Any, present: Any) -> Any:
    """Returns a saved state, with each tensor placed like the one that its object has there now."""
    if type(saved) is dict and isinstance(present, dict):
        return {key: placed_like(value, present.get(key)) for key, value in saved.items()}
    if type(saved) in (list, tuple) and isinstance(present, list | tuple) and len(saved) == len(present):
        return type(saved)(map(placed_like, saved, present))
    if not isinstance(present, Tensor) or present.is_meta:
        return saved
    if isinstance(saved, Shard) and is_sharded(present):
        ours = list(box_of(Parameter("of a state", present))[0]), list(local(present).shape)
        if (theirs := (list(saved.offset), list(saved.values.shape))) != ours:
            raise ValueError(f"expected a shard with the offset and shape {ours}, got {theirs}; keep DTensors in own=")
        return like(strided_like(saved.values, local(present)), present)
    return strided_like(saved, present, present.device) if isinstance(saved, Tensor) else saved
