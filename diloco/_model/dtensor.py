"""DTensors and Spans: what this process holds of one, all of it, and putting values of its shape back into one."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn

from diloco._model.span import Span


def is_sharded(tensor: Tensor) -> bool:
    return type(tensor).__name__ == "DTensor" or type(tensor) is Span


def local(tensor: Tensor) -> Tensor:
    """Returns what this process holds: the tensor whose memory the optimizer changes."""
    if type(tensor) is Span:
        return tensor.own
    return tensor._local_tensor if is_sharded(tensor) else tensor  # type: ignore[attr-defined]


def unsharded(tensor: Tensor) -> Tensor:
    """Returns a copy of all of it, on the CPU. The ranks that hold parts of a DTensor call this together."""
    if mesh := getattr(tensor, "device_mesh", None):  # NCCL cannot gather shards that are offloaded to the CPU.
        tensor = tensor.to(mesh.device_type)
    full: Tensor = tensor.full_tensor() if is_sharded(tensor) else tensor  # type: ignore[attr-defined]
    return full.cpu().clone()


def like(values: Tensor, tensor: Tensor, *, moves: bool = True) -> Tensor:
    """Wraps local values in the sharding of `tensor`, or returns them as they are if that is not sharded.

    With `moves`, those of a DTensor go to its device.
    """
    if not is_sharded(tensor):
        return values
    if isinstance(tensor, Span):
        return tensor.with_values(values)
    from torch.distributed.tensor import DTensor

    sharded: Any = tensor
    # from_local() would move the values to the mesh's device, which FSDP2's CPU offload keeps free.
    outline = DTensor.from_local(
        values.to("meta"), sharded.device_mesh, sharded.placements, shape=sharded.shape, stride=sharded.stride()
    )
    return DTensor(values.to(local(tensor).device) if moves else values, outline._spec, requires_grad=False)


def reshard(model: nn.Module) -> None:
    """Drops the gathered parameters that FSDP2 keeps after an evaluation, which would hide changes to the shards."""
    from torch.distributed.fsdp import FSDPModule

    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.reshard()
