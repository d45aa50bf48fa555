"""What a rank can find out by itself about how its model is spread over processes."""

from __future__ import annotations

import gc
import sys

from torch import Tensor, nn

from diloco._sharded import is_sharded, local
from diloco.parameters import Named, Parameter


def box_of(parameter: Parameter) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Offset and shape of what this process holds of a parameter."""
    tensor = parameter.tensor
    if not is_sharded(tensor):
        return (0,) * tensor.dim(), tuple(tensor.shape)
    from torch.distributed.tensor import Shard
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset
    from torch.distributed.tensor.placement_types import Replicate

    placements = tensor.placements  # type: ignore[attr-defined]
    for placement in placements:
        if not isinstance(placement, Shard | Replicate) and type(placement).__name__ != "_StridedShard":
            raise ValueError(
                f"parameter '{parameter.name}' has the placement {placement!r}; expected Shard or Replicate on every "
                "mesh dimension. Redistribute it before wrapping the optimizer"
            )
    shape, offset = compute_local_shape_and_global_offset(
        tensor.shape,
        tensor.device_mesh,  # type: ignore[attr-defined]
        placements,
    )
    held = tuple(local(tensor).shape)
    if held != tuple(shape):
        raise ValueError(
            f"parameter '{parameter.name}': this rank holds {held}, its placements {tuple(placements)} say "
            f"{tuple(shape)}"
        )
    if 0 in held:  # where an empty shard lies means nothing
        return (0,) * len(held), held
    return tuple(offset), held


def refuse_fsdp1(model: Named, parameters: list[Parameter]) -> None:
    """FSDP1 hands out plain tensors that are slices of flattened modules, so nothing says which elements they are."""
    flat = [p for p in parameters if getattr(p.tensor, "_fsdp_flattened", False) or _is_flat(p.tensor)]
    wrappers = [m for m in model.modules() if _is_fsdp1(m)] if isinstance(model, nn.Module) else []
    if not flat or (wrappers and all(wrapper.sharding_strategy.name == "NO_SHARD" for wrapper in wrappers)):  # type: ignore[union-attr]
        return
    raise ValueError(
        f"parameter '{flat[0].name}' is sharded by FullyShardedDataParallel (FSDP1), whose flat shards do not say "
        "which elements they hold. Expected torch.distributed.fsdp.fully_shard (FSDP2) or DDP; nothing was changed"
    )


def _is_flat(tensor: Tensor) -> bool:
    return bool(getattr(tensor, "_is_flat_param", False))


def _is_fsdp1(module: nn.Module) -> bool:
    return any(kind.__name__ == "FullyShardedDataParallel" for kind in type(module).__mro__)


def stage_indices(parameters: list[Parameter]) -> tuple[int, ...]:
    """Of the stages of torch.distributed.pipelining that compute with these parameters. Stages with equal names and
    shapes look like replicas in every other way, and a module does not know its stage, so the stages are searched."""
    module = sys.modules.get("torch.distributed.pipelining.stage")
    base = getattr(module, "_PipelineStageBase", None)
    if base is None:
        return ()
    kinds = [base]
    for kind in kinds:
        kinds += kind.__subclasses__()
    ours = {id(parameter.tensor) for parameter in parameters}
    stages = [one for one in gc.get_referrers(*kinds) if type(one) in kinds and hasattr(one, "stage_index")]
    return tuple(sorted({s.stage_index for s in stages if any(id(p) in ours for p in s.submod.parameters())}))
