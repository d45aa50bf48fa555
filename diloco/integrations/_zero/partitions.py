"""Where DeepSpeed keeps the weights, and when it has stepped them. Only this file knows the insides of ZeRO."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from diloco._base.around import around
from diloco.integrations._zero.rows import ZeroPiece

_AT_ONCE = 1 << 24  # elements
_UNTESTED = (
    "zenflow",
    "reflow",
    "zero_quantized_weights",
    "zero_quantized_nontrainable_weights",
    "zero_quantized_gradients",
)


def refuse_unsupported(engine: Any) -> None:
    zero, parameters = engine._config.zero_config, list(engine.module.parameters())
    offloads = {name: getattr(zero, name) for name in ("offload_optimizer", "offload_param")}
    found = {
        "ZeRO stage 0": zero.stage == 0,
        **{f"{name} to NVMe": one and one.device == "nvme" for name, one in offloads.items()},
        "an optimizer that is only partly offloaded": getattr(zero.offload_optimizer, "ratio", 1) < 1,
        "super_offload": getattr(zero.offload_optimizer, "super_offload", False),
        **{name: getattr(zero, name) for name in _UNTESTED},
        "zero_hpz_partition_size": zero.zero_hpz_partition_size > 1,
        "fp16": engine.fp16_enabled() or getattr(engine.optimizer, "torch_autocast_gradscaler", None),
        "pipeline parallelism": engine.pipeline_parallelism,
        "tensor parallelism": engine.mp_world_size > 1 or engine.autotp_size() > 1,
        "sequence parallelism": engine.sequence_parallel_size > 1,
        "expert parallelism": engine.has_moe_layers,
        "a data-parallel group that lacks some ranks": engine.dp_world_size != dist.get_world_size(),
        "DeepCompile": engine.is_deepcompile_enabled(),
        "Muon": any(getattr(parameter, "use_muon", False) for parameter in parameters),
        "no optimizer": engine.basic_optimizer is None,
    }
    if names := [name for name, used in found.items() if used]:
        raise ValueError(
            f"a DeepSpeed engine cannot be a learner with {' and '.join(names)}. Expected plain ZeRO stage 1, 2 or 3 "
            "in bf16 or float32; change DeepSpeed's configuration, or use FSDP2"
        )


class Partitions:
    """This rank's flat master weights, and the model's weights that are rounded from them."""

    def __init__(self, engine: Any) -> None:
        self._zero = zero = engine.optimizer
        self._stage3 = engine.zero_optimization_stage() == 3
        self._accumulates_in_f32 = type(zero).__name__ == "BF16_Optimizer"  # a variant of stage 1
        self.pieces: list[list[ZeroPiece]]  # by master
        if self._stage3:
            self.masters, self._rounded = zero.fp32_partitioned_groups_flat, zero.fp16_partitioned_groups_flat
            self.pieces = [list(_each_cut(*pair)) for pair in zip(zero.fp16_groups, self.masters, strict=True)]
            self.group_of = [zero.sub_group_to_group_id[at] for at in range(len(self.masters))]
            return
        groups, flats, self.masters = (
            (zero.bf16_groups, zero.bf16_groups_flat, zero.fp32_groups_flat_partition)
            if self._accumulates_in_f32
            else (zero.bit16_groups, zero.bit16_groups_flat, zero.single_partition_of_fp32_groups)
        )
        self._rounded = [flat.detach().chunk(dist.get_world_size())[dist.get_rank()] for flat in flats]
        self.pieces = [list(_cut_as_one(*each)) for each in zip(groups, flats, self.masters, strict=True)]
        self.group_of = list(range(len(self.masters)))

    @property
    def optimizer(self) -> Any:
        """The optimizer that steps the masters."""
        return self._zero.optimizer

    def when_stepped(self, call: Callable[[], bool]) -> None:
        """Has `call` run when all masters are stepped, and before ZeRO gathers the model's weights.

        It returns whether it has changed the masters, and what it adopts then reaches the other ranks at no cost. It
        may also run outside a step.
        """

        def step_master(rounds_later: bool, step: Callable[..., None], at: int, *more: Any, **options: Any) -> None:
            step(at, *more, **options)
            if at == len(self.masters) - 1 and call():
                self.round(len(self.masters) - rounds_later)

        def update_model(update: Callable[[], None]) -> None:
            call()
            update()

        if self._accumulates_in_f32:
            around(self._zero, "update_lp_params", update_model)
            return
        around(self._zero, "_optimizer_step", partial(step_master, True))
        if hasattr(self._zero, "_cpu_adam_step_and_copy_back"):  # Stage 3 takes it to offload from a GPU.
            around(self._zero, "_cpu_adam_step_and_copy_back", partial(step_master, False))

    def round(self, count: int) -> None:
        """Updates this rank's part of the model's weights from the first `count` masters.

        An offloaded master is converted on the device, in pieces. The CPU would convert it into pageable memory.
        """
        for rounded, master in zip(self._rounded[:count], self.masters, strict=False):
            for target, source in zip(rounded.data.split(_AT_ONCE), master.data.split(_AT_ONCE), strict=True):
                target.copy_(source.to(target.device))

    def update_model(self) -> None:
        """Writes the masters into the model. All ranks call it together, between two steps."""
        if not self._stage3:
            self._zero.update_lp_params()
            return
        self._zero.checkpoint_event_prologue()  # drops the gathered parameters
        self.round(len(self.masters))
        self._zero.checkpoint_event_epilogue()  # gathers the small ones again, which every rank keeps whole


def untrained_piece(parameter: Any) -> ZeroPiece | None:
    """Returns this rank's piece of a parameter without a master, which only stage 3 partitions."""
    return next(_each_cut([parameter], parameter.ds_tensor)) if hasattr(parameter, "ds_tensor") else None


def _each_cut(parameters: list[Any], flat: Tensor) -> Iterator[ZeroPiece]:
    """Yields the pieces of stage 3, which pads each parameter and gives every rank an equal part of it."""
    at = 0
    for parameter in parameters:
        size = parameter.partition_numel()
        yield ZeroPiece(parameter, torch.Size(parameter.ds_shape), _ranges(0, parameter.ds_numel, size), flat, at)
        at += size


def _cut_as_one(parameters: list[Tensor], flat: Tensor, master: Tensor) -> Iterator[ZeroPiece]:
    """Yields the pieces of stages 1 and 2, which give every rank an equal part of a group's flat tensor."""
    size = len(flat) // dist.get_world_size()
    for parameter in parameters:
        first = int(parameter.storage_offset() - flat.storage_offset())
        at = max(0, first - dist.get_rank() * size)
        yield ZeroPiece(parameter, parameter.shape, _ranges(first, parameter.numel(), size), master, at)


def _ranges(first: int, count: int, size: int) -> list[range]:
    """Returns for each rank which of the `count` elements from `first` on lie in its part of `size` elements."""
    cuts = [min(max(0, rank * size - first), count) for rank in range(dist.get_world_size() + 1)]
    return [range(*pair) for pair in pairwise(cuts)]
