"""A learner without a syncer: what differs when the ranks of a process group merge among themselves."""

from __future__ import annotations

from typing import Any, cast

import torch
from torch.distributed import ProcessGroup

from diloco._dist.dtensor import is_sharded
from diloco._dist.rendezvous import gather
from diloco._errors import log_warning, logger, name_list
from diloco._learner.context import LearnerContext
from diloco._learner.options import Selection
from diloco._learner.runtime import Runtime
from diloco._learner.timing import Timing
from diloco._native import _C
from diloco._values.buffers import Buffer
from diloco._values.digests import digests
from diloco._values.untrained import LocalBuffers, Untrained
from diloco.island import all_come
from diloco.recovery.save import NOT_SAVED, check_format, counters_only, trained_weights


def kernels_run(device: torch.device, control: ProcessGroup) -> bool:
    """Whether our kernels run on the devices of all ranks, which call this together. If not, a warning says why."""
    why = ""
    try:
        torch.ops.diloco.fragment_norms(torch.zeros(64, dtype=torch.uint8, device=device), [0], [16], [0]).cpu()
    except NotImplementedError:
        why = "this build of diloco has none for it"
    except RuntimeError as error:
        why = str(error).splitlines()[0]
    failed = [f"rank {rank}: {text}" for rank, text in enumerate(gather(control, why)) if text]
    if failed:
        log_warning(
            "slow-device-path",
            "the kernels cannot run on %s (%s), so fragments are merged in host memory and travel over Gloo, which is "
            "slower. Install diloco again where nvcc matches torch's CUDA, with this GPU in TORCH_CUDA_ARCH_LIST",
            device.type,
            failed[0],
        )
    return not failed


class CollectiveContext(LearnerContext):
    def budget(self) -> tuple[int, int]:
        return 0, 0

    def ever_adopted(self) -> bool:
        return True

    def native_beyond_run(self) -> set[int]:
        return set()

    def cannot_grow(self) -> str:
        return "in collective mode the ranks cannot add parameters"

    def waited_s(self, stats: dict[str, Any]) -> float:
        return float(stats["waited_s"])

    def deliver(self, within_s: float, stays: bool) -> bool:
        """It delivers nothing: the other ranks would have to take part."""
        if stays and self.native.stats()["tokens_outstanding"] > 0:
            self.warn(
                "weights-not-final",
                "in collective mode finish=True merges nothing more, so the last steps are in this rank's model only; "
                "anchor_state_dict() has the global weights of the last rounds",
            )
        return True


class CollectiveRuntime(Runtime):
    def __init__(
        self,
        selection: Selection,
        group: ProcessGroup,
        control: ProcessGroup,
        on_device: bool,
        settings: dict[str, str],
        local_buffers: LocalBuffers = False,
    ) -> None:
        timing, (model, parameters) = Timing(), selection
        for parameter in parameters:
            if is_sharded(parameter.tensor):
                raise ValueError(
                    f"parameter '{parameter.name}' is sharded over several processes; expected a whole copy of the "
                    "model on every rank. A sharded model can be an island of a run with a syncer "
                    "(docs/guides/islands.md)"
                )

        untrained = Untrained(model, parameters, local_buffers)
        for buffer in untrained.buffers if on_device else ():
            buffer.mirror = buffer.mirror.to(parameters[0].real.device)

        def connect(buffers: list[Buffer] = untrained.buffers) -> _C.Learner:
            tensors = [p.given() for p in parameters] + [buffer.given() for buffer in buffers]
            native = _C.CollectiveLearner(
                parameters=tensors, group=group, control=control, settings=settings, on_device=on_device
            )
            return cast(_C.Learner, native)  # it has what the context and the runtime call

        context = CollectiveContext(model, parameters, untrained, timing, connect)
        self._first_buffers = context.buffers.copies()
        context.buffers.write()
        self._reconnect, self._control = connect, control
        context.rank, context.ranks = group.rank(), group.size()
        context.learner_id = f"rank-{context.rank}"
        super().__init__(context)
        self._native = cast(_C.CollectiveLearner, context.native)
        self._compare_frozen()
        timing.joined()
        context.write_log()
        logger.info("[%s] %s", context.learner_id, self._native.describe())

    def _compare_frozen(self) -> None:
        untrained = self.context.untrained
        own = digests([*untrained.frozen, *untrained.masks], [])
        with all_come("make their learner"):
            first = gather(self._control, own)[0]
        if names := [name for name, digest in own.items() if first.get(name, digest) != digest]:
            self.context.warn(
                "frozen-tensors-differ",
                f"frozen tensors differ from those of rank 0: {name_list(names)}, so the "
                "ranks train different models. Load the same values everywhere, or build the model with the same seed",
            )

    def _load_native(self, state: dict[str, Any]) -> bool:
        """A run that began without buffers continues without them."""
        context, buffers = self.context, self.context.untrained.buffers
        saved = {name for names in state["plan"] for name in names}
        with all_come("load their state"):
            without = bool(buffers) and all(gather(self._control, not any(one.name in saved for one in buffers)))
        if not without:
            return self._native.load(state)
        kept = [parameter.real.detach().to("cpu", copy=True) for parameter in context.parameters]
        native = self._reconnect([])
        try:
            exact = cast(_C.CollectiveLearner, native).load(state)
        except ValueError:
            for parameter, values in zip(context.parameters, kept, strict=True):
                parameter.real.data.copy_(values)
            raise
        context.native, self._native = native, cast(_C.CollectiveLearner, native)
        context.warn(
            "buffers-local",
            f"buffers stay local, because the run began without them: {name_list(b.name for b in buffers)}",
        )
        if not self.loads.loaded:  # else the model has those of its checkpoint
            context.buffers.put(self._first_buffers)
        context.buffers.clear()
        return exact

    def state_dict(self) -> dict[str, Any]:
        context = self.context
        state = self._native.save()
        with context.weights.trained():
            weights = (
                trained_weights(context)
                if context.weights.may_use(NOT_SAVED)
                else context.anchor_state_dict(aliases=False)
            )
            state["local"] = {name: tensor.clone() for name, tensor in weights.items()}
        stats = context.counts()
        return (
            counters_only(stats["total_steps"], stats["total_tokens"]) | {"collective": state} | self._saved_buffers()
        )

    def state_together(self, pending_tokens: int, full: bool) -> dict[str, Any]:
        return self.state_dict() | {"pending_tokens": pending_tokens}  # nothing of it is sharded

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        context = self.context
        check_format(state_dict)
        if "collective" not in state_dict:
            raise ValueError(
                "this state was not saved by a learner without a syncer and has no global weights; "
                "leave it out (of an optimizer's state_dict its 'diloco' entry), on every rank"
            )
        state = state_dict["collective"]
        exact = self._load_native(state)
        self._load_buffers(state_dict.get("buffers", {}) if exact else {})
        now = self._native.stats()
        context.before.steps = int(state_dict["steps"]) - now["steps"]
        context.before.tokens = int(state_dict["tokens"]) - now["tokens"]
        context.write_log()
        if not exact:
            context.warn(
                "work-dropped",
                f"the state of rank {state['rank']} of {state['ranks']} is loaded on rank {context.rank} of "
                f"{context.ranks}: training continues from the global weights of step {state['clock']}; updates that "
                "were not merged then are dropped",
            )
        else:
            with torch.no_grad():
                for parameter in context.parameters:
                    parameter.tensor.copy_(state["local"][parameter.name])
        context.weights.rewritten()
        self.loads.accept()
