"""A learner without a syncer: what differs when the ranks of a process group merge among themselves."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import torch
from torch.distributed import ProcessGroup

from diloco._base.errors import log_warning, logger, name_list
from diloco._base.light import light
from diloco._learner.options import Selection
from diloco._learner.parts.context import LearnerContext
from diloco._learner.parts.ranks import Ranks
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._learner.parts.timing import Timing
from diloco._learner.recovery.save import NOT_SAVED, check_format, counters_only, trained_weights
from diloco._learner.runtime import Runtime
from diloco._model.dist.rendezvous import gather
from diloco._model.dtensor import is_sharded
from diloco._model.island import all_come
from diloco._model.native import _C
from diloco._model.values.buffers import Buffer
from diloco._model.values.untrained import LocalBuffers, Untrained


def kernels_run(device: torch.device, control: ProcessGroup) -> bool:
    """Returns whether our kernels run on the devices of all ranks, which call this together.

    If not, a warning says why.
    """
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


class CollectiveSession(Session):
    def __init__(self, group: ProcessGroup) -> None:
        super().__init__(Ranks())
        self.ranks.rank, self.ranks.size = group.rank(), group.size()

    def open(self, native: _C.Learner) -> None:
        self.native, self.learner_id = native, f"rank-{self.ranks.rank}"

    def budget(self) -> tuple[int, int]:
        return 0, 0

    def ever_adopted(self) -> bool:
        return True

    def local_tensors(self) -> set[int]:
        return set()

    def cannot_grow(self) -> str:
        return "in collective mode the ranks cannot add parameters"

    def waited_s(self, stats: dict[str, Any]) -> float:
        return float(stats["waited_s"])


class CollectiveContext(LearnerContext):
    def deliver(self, within_s: float, stays: bool, while_waiting: Callable[[], None]) -> bool:
        """Warns of unmerged steps and delivers nothing, because the other ranks would have to take part."""
        if stays and self.session.native.stats()["tokens_outstanding"] > 0:
            self.session.warn(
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

        def connect(buffers: list[Buffer], preset: str) -> _C.Learner:
            tensors = [p.given() for p in parameters] + [buffer.given() for buffer in buffers]
            native = _C.CollectiveLearner(
                parameters=tensors,
                group=group,
                control=control,
                settings=settings | {"preset": preset},
                on_device=on_device,
            )
            return cast(_C.Learner, native)  # it has what the context and the runtime call

        session = CollectiveSession(group)
        replica = Replica(session, model, parameters, untrained)
        self._given_preset = settings.get("preset")
        self._preset = self._given_preset or light.DEFAULT_PRESET
        session.open(connect(untrained.buffers, self._preset))
        self._first_buffers = replica.buffers.copies()
        replica.buffers.write()
        self._reconnect, self._control = connect, control
        super().__init__(CollectiveContext(session, replica, timing))
        self._native = cast(_C.CollectiveLearner, session.native)
        self._compare_frozen()
        timing.joined()
        session.write_log()
        logger.info("[%s] %s", session.learner_id, self._native.describe())

    def _compare_frozen(self) -> None:
        """Gives all ranks the small frozen tensors of rank 0. All raise ValueError if any other differs."""
        frozen = self.replica.untrained.frozen
        with all_come("make their learner"):
            of_ranks = gather(self._control, frozen.describe())
        for theirs in of_ranks:
            frozen.refuse_other(theirs)
        frozen.meet_run(of_ranks[0])

    def _load_native(self, state: dict[str, Any]) -> bool:
        """Loads the native state, and returns whether it continues exactly.

        A run keeps its preset unless the script names one. One that began without buffers continues without them.
        """
        session, replica = self.session, self.replica
        buffers = replica.untrained.buffers
        saved = {name for names in state["plan"] for name in names}
        # Of the states that are older than this key, only those of the preset auto have a floor.
        stored = state.get("preset", "auto" if "iso_floor" in state else "none")
        with all_come("load their state"):
            of_ranks = gather(self._control, (stored, not any(one.name in saved for one in buffers)))
        preset = self._given_preset or light.renamed_settings({"preset": of_ranks[0][0]})["preset"]
        without = bool(buffers) and all(lacks_buffers for _, lacks_buffers in of_ranks)
        if not without and preset == self._preset:
            return self._native.load(state)
        kept = [parameter.real.detach().to("cpu", copy=True) for parameter in replica.parameters]
        native = self._reconnect([] if without else buffers, preset)
        try:
            exact = cast(_C.CollectiveLearner, native).load(state)
        except ValueError:
            for parameter, values in zip(replica.parameters, kept, strict=True):
                parameter.real.data.copy_(values)
            raise
        session.native, self._native = native, cast(_C.CollectiveLearner, native)
        self._preset = preset
        if not without:
            return exact
        session.warn(
            "buffers-local",
            f"buffers stay local, because the run began without them: {name_list(b.name for b in buffers)}",
        )
        if not self.loads.loaded:  # else the model has those of its checkpoint
            replica.buffers.put(self._first_buffers)
        replica.buffers.clear()
        return exact

    def state_dict(self) -> dict[str, Any]:
        replica, state = self.replica, self._native.save() | {"preset": self._preset}
        with replica.weights.trained():
            is_trained = replica.weights.may_use(NOT_SAVED)
            weights = trained_weights(replica) if is_trained else replica.anchors.state_dict(aliases=False)
            state["local"] = {name: tensor.clone() for name, tensor in weights.items()}
        stats = self.context.stats()
        counters = counters_only(stats["total_steps"], stats["total_tokens"])
        return counters | {"collective": state} | self._saved_buffers()

    def state_together(self, pending_tokens: int, full: bool) -> dict[str, Any]:
        return self.state_dict() | {"pending_tokens": pending_tokens}  # nothing of it is sharded

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        session = self.session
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
        session.progress.before.steps = int(state_dict["steps"]) - now["steps"]
        session.progress.before.tokens = int(state_dict["tokens"]) - now["tokens"]
        session.write_log()
        if not exact:
            ranks = session.ranks
            session.warn(
                "work-dropped",
                f"the state of rank {state['rank']} of {state['ranks']} is loaded on rank {ranks.rank} of "
                f"{ranks.size}: training continues from the global weights of step {state['clock']}; updates that "
                "were not merged then are dropped",
            )
        else:
            with torch.no_grad():
                for parameter in self.replica.parameters:
                    parameter.tensor.copy_(state["local"][parameter.name])
        self.replica.weights.rewritten()
        self.loads.accept()
