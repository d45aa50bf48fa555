"""A learner without a syncer: what differs when the ranks of a process group merge among themselves."""

from __future__ import annotations

from typing import Any, cast

import torch
from torch.distributed import ProcessGroup

from diloco._dist.dtensor import is_sharded
from diloco._dist.rendezvous import gather
from diloco._errors import logger
from diloco._learner.context import LearnerContext
from diloco._learner.options import Selection
from diloco._learner.runtime import Runtime
from diloco._learner.timing import Timing
from diloco._native import _C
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
        logger.warning(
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

    def beyond_run(self) -> set[int]:
        return set()

    def cannot_grow(self) -> str:
        return "in collective mode the ranks cannot add parameters"

    def waited_s(self, stats: dict[str, Any]) -> float:
        return float(stats["waited_s"])

    def deliver(self, within_s: float, stays: bool) -> bool:
        """It delivers nothing: the other ranks would have to take part."""
        if stays and self.native.stats()["tokens_outstanding"] > 0:
            self.warn(
                "in collective mode finish=True merges nothing more, so the last steps are in this rank's model only; "
                "anchor_state_dict() has the global weights of the last rounds"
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
    ) -> None:
        timing, (model, parameters) = Timing(), selection
        for parameter in parameters:
            if is_sharded(parameter.tensor):
                raise ValueError(
                    f"parameter '{parameter.name}' is sharded over several processes; expected a whole copy of the "
                    "model on every rank. A sharded model can be an island of a run with a syncer "
                    "(docs/guides/islands.md)"
                )

        def connect() -> _C.Learner:
            tensors = [(p.name, p.real, p.aliases) for p in parameters]
            native = _C.CollectiveLearner(
                parameters=tensors, group=group, control=control, settings=settings, on_device=on_device
            )
            return cast(_C.Learner, native)  # it has what the context and the runtime call

        context = CollectiveContext(model, parameters, timing, connect)
        context.rank, context.ranks = group.rank(), group.size()
        context.learner_id = f"rank-{context.rank}"
        super().__init__(context)
        self._native = cast(_C.CollectiveLearner, context.native)
        timing.joined()
        context.write_log()
        logger.info("[%s] %s", context.learner_id, self._native.describe())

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
        return counters_only(stats["total_steps"], stats["total_tokens"]) | {"collective": state}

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
        exact = self._native.load(state)
        now = self._native.stats()
        context.before.steps = int(state_dict["steps"]) - now["steps"]
        context.before.tokens = int(state_dict["tokens"]) - now["tokens"]
        context.write_log()
        if not exact:
            context.warn(
                f"the state of rank {state['rank']} of {state['ranks']} is loaded on rank {context.rank} of "
                f"{context.ranks}: training continues from the global weights of step {state['clock']}; updates that "
                "were not merged then are dropped"
            )
        else:
            with torch.no_grad():
                for parameter in context.parameters:
                    parameter.tensor.copy_(state["local"][parameter.name])
        context.weights.rewritten()
