"""Moves the schedulers of a script's own loop by the steps of all learners."""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from diloco.integrations._around import around_all
from diloco.integrations._unchanged.stretched import Stretched


def schedulers_of(optimizer: Any, prepared: list[Any]) -> list[Any]:
    """Finds the outermost schedulers of an optimizer. Many scripts do not prepare theirs."""
    groups = optimizer.param_groups
    found = [one for one in gc.get_objects() if LRScheduler in type(one).__mro__]
    found = [one for one in found if one.optimizer.param_groups is groups] + [one.scheduler for one in prepared]
    parts = {part for one in found for part in getattr(one, "_schedulers", ())}
    return [one for one in dict.fromkeys(found) if one not in parts]


class Schedule:
    """Counts the script's calls of a scheduler's step(), and adds those that the others' batches would have caused."""

    def __init__(self, scheduler: Any, optimizer: Any) -> None:
        self._scheduler, self._stretched = scheduler, Stretched(scheduler, optimizer)
        self._is_moving = self.is_idle = False
        self._new_calls = self._calls = self._epoch_calls = 0
        self._first: tuple[int, int] | None = None  # the calls and this learner's batches, after the first call
        self._per_batch: float | None = None  # A learner that recovers knows it before its first step.
        around_all(type(scheduler), "step", self._step)  # An attribute of the object would enter its state_dict().

    def state_dict(self) -> dict[str, Any]:
        return {"calls for each batch": self._per_batch}

    def load_state_dict(self, state: dict[str, Any], /) -> None:
        self._per_batch = state["calls for each batch"]

    def follow(self, own: int, of_run: float) -> None:
        """Makes the steps that the script has asked for, given the batches of this learner and of the run."""
        calls, self._new_calls = self._new_calls, 0
        if self.is_idle or not (calls or (self._per_batch and not own)):
            return
        self._calls += calls
        if self._first:
            self._per_batch = (self._calls - self._first[0]) / (own - self._first[1])
        elif calls:
            self._first = self._calls, own
        self._go_to(self._calls + (of_run - own) * (self._per_batch or 0))

    def before_epoch(self, skipped: int) -> None:
        """Makes the steps that came between two epochs, and one for each that the script has `skipped`."""
        calls, self._new_calls = self._new_calls, 0
        if calls:
            self._epoch_calls += calls
            self._go_to(self._epoch_calls + skipped * calls)

    def _step(self, step: Callable[..., None], scheduler: Any, /, *arguments: Any, **options: Any) -> None:
        if scheduler is not self._scheduler or self._is_moving:
            step(scheduler, *arguments, **options)
        elif not (arguments or options):
            self._new_calls += 1
        elif not (self.is_idle and isinstance(scheduler, ReduceLROnPlateau)):
            step(scheduler, *arguments, **options)

    def _go_to(self, step: float) -> None:
        self._is_moving = True
        try:
            self._stretched.go_to(round(step, 6))
        finally:
            self._is_moving = False
