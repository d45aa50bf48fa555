"""Tells the syncer about a learner's inner optimizers, and has them apply the scale that it answers with."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence

from torch import Tensor
from torch.optim import Optimizer

from diloco._base.errors import Advised, log_warning
from diloco._model.optim.kinds import scalable
from diloco._model.optim.scaling import NEUTRAL, Scale, Scaler, Update
from diloco._model.optim.traits import Traits

_IDLE_STEPS = 32  # A GradScaler skips fewer updates in a row.


class InnerStep:
    """Serves real and simulated learners. It touches no optimizer until a scale is not neutral.

    Args:
        hear: Returns the syncer's scale for the next step.
        tell: Takes the arguments of the native `report_optimizer()`.

    Attributes:
        applied: The scale of the last update.
    """

    def __init__(self, hear: Callable[[], tuple[float, float, float, float]], tell: Callable[..., None]) -> None:
        self._hear, self._tell = hear, tell
        self.applied, self._told_rate = NEUTRAL, 1.0
        self._traits: Traits | None = None
        self._scalable: list[weakref.ref[Optimizer]] = []
        self._excess: dict[int, float] = {}
        self._is_hooked = self._has_warned = False
        self._steps = self._idle_steps = 0

    def find(self, tensors: Sequence[Tensor], optimizer: Optimizer | None = None) -> bool:
        """Takes the optimizers that train these tensors, as `Traits` does, and returns whether there are any."""
        self._traits = Traits(tensors, optimizer)
        found = self._traits.optimizers()
        self._scalable = [weakref.ref(one) for one in scalable(found)]
        self.report()
        self.prepare()
        return bool(found)

    def report(self, *, recount: bool = False) -> None:
        """Tells the script's own settings. `recount` also looks for parameters that were frozen or added."""
        if self._traits is None:
            return
        if recount:
            self._traits.count_weights()
        self._told_rate, self._excess = self.applied.rate, self._traits.excess()
        self._tell(*self._traits.report(), bool(self._scalable) and self._idle_steps < _IDLE_STEPS, self._told_rate)

    def prepare(self) -> None:
        """Makes sure that the next update follows the scale. Call it between two updates."""
        if self._scalable and (self._is_hooked or self._hear() != NEUTRAL):
            self._is_hooked = True
            for reference in self._scalable:
                if (optimizer := reference()) is not None:
                    Scaler.of(optimizer).source = weakref.WeakMethod(self._next_update)
        elif self._traits and self._steps and not (self._scalable or self._has_warned) and self._hear() != NEUTRAL:
            self._warn_of_unscaled_step()

    def _warn_of_unscaled_step(self) -> None:
        if self._traits and (found := self._traits.optimizers()):
            self._has_warned = True
            text = Advised(
                "the preset cannot scale the step of %s, which can cost half of the speed-up",
                ". If the step is proportional to its lr, give DiLoCoOptimizer scale_like='adam', 'muon', 'sgd' or "
                "'rate'",
                ". Adam, SGD, Muon and their relatives are scaled",
            )
            log_warning("inner-scale", text, type(found[-1]).__name__)

    def count(self) -> bool:
        """Counts a step, and returns whether the syncer must be told of it at once."""
        self._steps += 1
        self._idle_steps += self._is_hooked
        if self._idle_steps == _IDLE_STEPS:  # The script has replaced its optimizer, or replays it in a CUDA graph.
            self.applied = NEUTRAL
            return True
        return self.applied.rate != self._told_rate

    def _next_update(self) -> Update:
        self.applied, self._idle_steps = Scale(*self._hear()), 0
        return Update(self.applied, self._steps, self._excess)
