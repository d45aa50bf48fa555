"""What a rank can find out by itself about how its model is spread over processes."""

from __future__ import annotations

import gc
import sys
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import ProcessGroup

from diloco._model.dist.island_model import Box
from diloco._model.dtensor import is_sharded, local
from diloco._model.parameters import Named, Parameter
from diloco._model.span import Span


def box_of(parameter: Parameter) -> Box:
    """Returns the offset and shape of what this process holds of a parameter."""
    tensor: Any = parameter.tensor
    if not is_sharded(tensor):
        return (0,) * tensor.dim(), tuple(tensor.shape)
    if isinstance(tensor, Span):
        return tensor.offset(), tuple(tensor.own.shape)
    from torch.distributed.tensor import Replicate, Shard
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    placements = tensor.placements
    for placement in placements:
        if not isinstance(placement, Shard | Replicate) and type(placement).__name__ != "_StridedShard":
            raise ValueError(
                f"parameter '{parameter.name}' has the placement {placement!r}; expected Shard or Replicate on every "
                "mesh dimension. Redistribute it before wrapping the optimizer"
            )
    shape, offset = compute_local_shape_and_global_offset(tensor.shape, tensor.device_mesh, placements)
    held = tuple(local(tensor).shape)
    if held != tuple(shape):
        raise ValueError(
            f"parameter '{parameter.name}': this rank holds {held}, its placements {tuple(placements)} say "
            f"{tuple(shape)}"
        )
    if 0 in held:  # where an empty shard lies means nothing
        return (0,) * len(held), held
    return tuple(offset), held


def real_box_of(parameter: Parameter) -> Box:
    """Returns the box in the real view, in which a complex tensor has one more dimension."""
    offset, shape = box_of(parameter)
    return ((*offset, 0), (*shape, 2)) if parameter.tensor.is_complex() else (offset, shape)


def refuse_fsdp1(model: Named, parameters: list[Parameter]) -> None:
    """Raises ValueError for parameters that FSDP1 has sharded.

    FSDP1 hands out plain tensors that are slices of flattened modules, so nothing says which elements they are.
    """
    flat = [p for p in parameters if hasattr(p.in_model, "_fsdp_flattened") or hasattr(p.in_model, "_is_flat_param")]
    if flat and (not isinstance(model, nn.Module) or not _fsdp1_wrappers(model) or _sharding_wrappers(model)):
        raise ValueError(
            f"parameter '{flat[0].name}' is sharded by FullyShardedDataParallel (FSDP1), whose flat shards do not say "
            "which elements they hold. Expected torch.distributed.fsdp.fully_shard (FSDP2) or DDP; nothing was changed"
        )


def refuse_parts_as_learners(model: Named, parameters: list[Parameter], learners: ProcessGroup) -> None:
    """Raises ValueError if ranks that are to be averaged hold different parts of one model."""
    spread = [("are stages of one pipeline", stage.group) for stage in _stages(parameters)]
    spread += [("hold shards of one model (FSDP1)", wrapper.process_group) for wrapper in _sharding_wrappers(model)]
    for how, group in spread:
        both = sorted(set(dist.get_process_group_ranks(group)) & set(dist.get_process_group_ranks(learners)))
        if len(both) > 1:
            raise ValueError(
                f"ranks {both[0]} and {both[1]} {how}, and would be averaged as learners; expected the same "
                "parameters on every rank of the group. Pass the group of the ranks that hold the same, or make them "
                "an island of a run with a syncer (docs/guides/islands.md)"
            )


def stage_indices(parameters: list[Parameter]) -> tuple[int, ...]:
    return tuple(sorted({stage.stage_index for stage in _stages(parameters)}))


def _fsdp1_wrappers(model: Named) -> list[Any]:
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FullyShardedDataParallel", ())
    return [one for one in model.modules() if isinstance(one, kind)] if isinstance(model, nn.Module) else []


def _sharding_wrappers(model: Named) -> list[Any]:
    return [wrapper for wrapper in _fsdp1_wrappers(model) if wrapper.sharding_strategy.name != "NO_SHARD"]


def _stages(parameters: list[Parameter]) -> list[Any]:
    """Finds the stages of torch.distributed.pipelining that compute with these parameters.

    Stages with equal names and shapes look like replicas in every other way, and a module does not know its stage, so
    the stages are searched for.
    """
    base = getattr(sys.modules.get("torch.distributed.pipelining.stage"), "_PipelineStageBase", None)
    if base is None:
        return []
    kinds = [base]
    for kind in kinds:
        kinds += kind.__subclasses__()
    ours = {id(parameter.in_model) for parameter in parameters}
    stages = [one for one in gc.get_referrers(*kinds) if type(one) in kinds and hasattr(one, "stage_index")]
    return [stage for stage in stages if any(id(p) in ours for p in stage.submod.parameters())]


def part_of(saved: Tensor, parameter: Parameter) -> Tensor:
    """Returns this process's part of a saved tensor on the CPU, with complex numbers as their real view."""
    if is_sharded(saved):
        saved = local(saved)
    elif is_sharded(parameter.tensor):
        for dimension, (start, length) in enumerate(zip(*box_of(parameter), strict=True)):
            saved = saved.narrow(dimension, start, length)
    saved = saved.cpu()
    return torch.view_as_real(saved) if saved.is_complex() else saved
