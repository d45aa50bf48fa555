"""Puts the step boundary into engine.step(), and hands whatever the learner writes on to ZeRO."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

import torch.distributed as dist
from torch import Tensor

from diloco._base.around import around
from diloco._loop.handle import Recovery
from diloco._loop.toolkit import (
    ADAM,
    KINDS,
    FirstInputs,
    InnerReset,
    Parameter,
    Selection,
    like,
    local,
    reset_inner_state,
)
from diloco.integrations._zero.partitions import Partitions
from diloco.integrations._zero.rows import Rows
from diloco.integrations._zero.views import model_view, optimizer_view
from diloco.learner import Learner
from diloco.optimizer import DiLoCoOptimizer

KINDS.update(dict.fromkeys(["deepspeed.FusedAdam", "deepspeed.DeepSpeedCPUAdam"], ADAM))


class EngineOptimizer(DiLoCoOptimizer):
    """Makes a DeepSpeed engine a learner. Once it is closed, the engine trains alone and may join again."""

    def __init__(
        self, engine: Any, syncer: str | None, tokens: Callable[[], int] | None, options: dict[str, Any]
    ) -> None:
        if (other := vars(engine).get("diloco_learner")) and not other.closed:
            raise ValueError(f"this engine is learner '{other.learner_id}' already; close() that before another join()")
        self._engine, self._partitions = engine, Partitions(engine)
        self._rows = Rows([piece for pieces in self._partitions.pieces for piece in pieces])
        self._drained: SystemExit | None = None
        self._wrap(
            optimizer_view(self._partitions, self._rows.tensors),
            model_view(engine.module, self._rows.tensors),
            tokens,
            lambda chosen: _EngineLearner(chosen, syncer, options, engine, self._update_model),
        )
        if self.learner.rank == 0:  # the view of the model is never called
            self._runtime.context.telemetry.first_inputs = FirstInputs(engine.module)
        self._reset = _FullReset(self._partitions)
        vars(self)["_opt_called"] = True  # or torch's schedulers warn that step() was not called
        self._runtime.resumed(engine.global_steps)
        self._runtime.closing.after_delivery = self._update_model
        self._update_model()
        engine.diloco_learner = self.learner
        self._partitions.when_stepped(self._masters_stepped)
        around(engine, "step", self._step_engine)
        around(engine, "load_checkpoint", self._load_late)

    def step(self, closure: Callable[[], Any] | None = None, **options: Any) -> NoReturn:
        raise RuntimeError("DeepSpeed steps this optimizer; expected engine.step() in place of optimizer.step()")

    def add_param_group(self, param_group: dict[str, Any]) -> NoReturn:
        raise ValueError("ZeRO cannot add parameters; close this optimizer, and join with a new engine")

    def _step_engine(self, step: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
        if not self.learner.closed:
            self._runtime.replica.weights.check_open("engine.step()")
            self._runtime.before_update()
            self._stepping = True
        steps = self._engine.global_steps
        try:
            step(*arguments, **options)
            # ZeRO skips a step whose gradients are not finite. If the weights are the cause, only a boundary helps.
            if self._stepping and self._engine.global_steps > steps:
                self._masters_stepped()
                self._partitions.update_model()
        finally:
            self._stepping = False
        drained, self._drained = self._drained, None
        if drained:
            raise drained

    def _masters_stepped(self) -> bool:
        """Crosses the step boundary, and returns whether that may have changed the masters."""
        if not self._stepping:
            return False
        is_first = self._runtime.session.progress.steps == 0  # It may wait for the run's weights.
        self._rows.read()
        try:
            result = self._boundary()
        except SystemExit as drained:  # ZeRO ends its step first, so that the script can still save the engine
            self._drained, has_changed = drained, True
        else:
            has_changed = is_first or bool(result.adopted or result.reset)
        self._rows.write()
        return has_changed

    def _update_model(self) -> None:
        self._rows.write()
        self._partitions.update_model()

    def _load_late(self, load: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        if self.learner.closed:
            return load(*arguments, **options)
        weights, loads = self._runtime.replica.weights, self._runtime.loads
        weights.check_open("load_checkpoint()")
        path, client_state = load(*arguments, **options)
        if path is not None:
            self._rows.read()
            loads.notice(self._engine)
            loads.settle()
            self._runtime.resumed(self._engine.global_steps)
            self._update_model()
        return path, client_state

    def state_dict(self) -> dict[str, Any]:
        return self._converted(self._outer_state_dict(), lambda saved, _: local(saved)) | {"cuts": self._cuts()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        state = dict(state_dict)
        if not all(self._runtime.session.ranks.gather(state.pop("cuts", None) == self._cuts())):
            raise ValueError(
                "expected on each rank the state_dict() that it saved itself, with the same model, ZeRO stage and "
                "number of ranks. Otherwise load only the engine's checkpoint, which drops the unmerged updates"
            )
        self._load_outer_state_dict(self._converted(state, like))

    def _cuts(self) -> dict[str, tuple[int, int]]:
        return {p.name: (getattr(p.tensor, "start", 0), p.real.numel()) for p in self._runtime.replica.parameters}

    def _converted(self, state: dict[str, Any], convert: Callable[[Tensor, Tensor], Tensor]) -> dict[str, Any]:
        parameters = self._runtime.replica.parameters
        return state | {
            kind: {p.name: convert(state[kind][p.name], p.tensor) for p in parameters}
            for kind in ("anchors", "weights")
            if kind in state
        }


class _EngineLearner(Learner):
    """Updates the model after each call that may change the masters between two steps."""

    def __init__(
        self, chosen: Selection, syncer: str | None, options: dict[str, Any], engine: Any, update: Callable[[], None]
    ) -> None:
        super().__init__(chosen, syncer, **options)
        self._engine, self._update_model = engine, update

    def recover(self, *arguments: Any, **options: Any) -> Recovery:
        recovery = super().recover(*arguments, **options)
        self._engine.global_steps = recovery.step  # it names the engine's checkpoints
        self._update_model()
        return recovery

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self._update_model()

    @contextmanager
    def global_weights(self) -> Iterator[None]:
        try:
            with super().global_weights():
                self._update_model()
                yield
        finally:
            self._update_model()

    def close(self, flush_s: float | None = None, *, finish: bool = False) -> None:
        finishes = finish and not self.closed
        super().close(flush_s, finish=finish)
        if finishes and dist.is_initialized():
            self._update_model()


class _FullReset(InnerReset):
    """Resets the state of all parameters.

    The parameters of a flat master share one step count, and empty moments under a high count make large steps.
    """

    def __init__(self, partitions: Partitions) -> None:
        self._partitions = partitions

    def apply(self, parameters: list[Parameter]) -> str:
        reset_inner_state(self._partitions.optimizer, self._partitions.masters, in_place=True)
        return "all of the optimizer's state is reset"
