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
    """Counts the script's calls of a scheduler's step(), and adds those that the others' batches would have caused.

    Each call moves the scheduler at once, so that the script reads the rate of its next step.
    """

    def __init__(
        self, scheduler: Any, optimizer: Any, skipped: int, batches: Callable[[], tuple[int, float] | None]
    ) -> None:
        """Follows a loop that has `skipped` so many epochs.

        `batches` returns those of this learner and of the run, or None between two epochs.
        """
        self._scheduler, self._stretched = scheduler, Stretched(scheduler, optimizer)
        self._skipped, self._batches = skipped, batches
        self._loaded = getattr(scheduler, "last_epoch", 0)  # from the script's checkpoint
        self._last = 0, 0.0  # the batches by which it has last moved
        self._is_moving = self.is_idle = False
        self._calls = self._counted = 0  # within epochs: all of them, and those until the last batch ended
        self._epoch_calls = self._new_epoch_calls = 0  # between epochs: all of them, and those since the last one
        self._first: tuple[int, int] | None = None  # the calls and this learner's batches, after the first call
        self._per_batch: float | None = None  # A learner that recovers knows it before its first step.
        around_all(type(scheduler), "step", self._step)  # An attribute of the object would enter its state_dict().

    def state_dict(self) -> dict[str, Any]:
        return {"calls for each batch": self._per_batch}

    def load_state_dict(self, state: dict[str, Any], /) -> None:
        self._per_batch = state["calls for each batch"]

    def follow(self, own: int, of_run: float) -> None:
        """Measures how often the script steps, after a batch. It takes the batches of this learner and of the run."""
        has_stepped, self._counted, self._new_epoch_calls = self._calls > self._counted, self._calls, 0
        if self.is_idle or not (has_stepped or (self._per_batch and not own)):
            return
        if self._first:
            self._per_batch = (self._calls - self._first[0]) / (own - self._first[1])
        elif has_stepped:
            self._first = self._calls, own
        self._go_by_batches(own, of_run)

    def _step(self, step: Callable[..., None], scheduler: Any, /, *arguments: Any, **options: Any) -> None:
        if scheduler is not self._scheduler or self._is_moving:
            step(scheduler, *arguments, **options)
        elif arguments or options:
            if not (self.is_idle and isinstance(scheduler, ReduceLROnPlateau)):
                step(scheduler, *arguments, **options)
        elif (batches := self._batches()) or self._calls or self._per_batch:  # Some step on an epoch's last gradients.
            if not self.is_idle:
                self._calls += 1
                self._go_by_batches(*(batches or self._last))
        else:
            self._epoch_calls, self._new_epoch_calls = self._epoch_calls + 1, self._new_epoch_calls + 1
            self._go_to(self._epoch_calls + self._skipped * self._new_epoch_calls)

    def _go_by_batches(self, own: int, of_run: float) -> None:
        self._last = own, of_run
        self._go_to(self._calls + (self._loaded if self._per_batch is None else (of_run - own) * self._per_batch))

    def _go_to(self, step: float) -> None:
        self._is_moving = True
        try:
            self._stretched.go_to(round(step, 6))
        finally:
            self._is_moving = False
