"""Finds the number of a learner's next iteration, and keeps the iterations of one optimizer step together."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from diloco._loop.handle import FrameworkState, LearnerHandle
from diloco._loop.plan import Plan
from diloco.data import origin_of

_SHORT_PAUSE_S = 0.2
_ALIKE = 3


class Numbers(FrameworkState):
    """Numbers the batches that a plan leases. Under a budget it follows the run's tokens instead, and may jump.

    Attributes:
        next: The number of the coming iteration, or None if this learner makes no more.
        first: How many iterations the run had made when this process began, or when it ended its training.
        served: The highest number whose pauses are not due any more.
        epoch: The lowest epoch whose pause is due.
        is_regular: Whether the last optimizer step had as many iterations as the script's steps are known to have.
    """

    def __init__(self, plan: Plan, count: int, start: int, length: int) -> None:
        """An epoch has `length` iterations, or 0 if the loop has none."""
        assert plan.work
        self._plan, self._work, self._extent = plan, plan.work, plan.work.extent
        self._count, self._length = count, length or len(plan.loader.dataset)
        self._samples = plan.loader.batch_size * plan.loader.ranks[1]
        self.next: int | None = None
        self.first, self.served, self.epoch = start, start - 1, start // self._length
        self.is_regular = self._is_known = self._is_unbroken = False
        self._last, self._group = -2, 0  # the last number, and the iterations since the last step
        self._sizes = deque[int](maxlen=_ALIKE)  # of the last steps
        self._pause_s = math.inf
        self._hold_last_step_back()

    def capture(self) -> Any:
        return self.served, self.epoch, self._extent.unit, self._extent.phase, self._is_known

    def restore(self, saved: Any, /) -> None:
        self.served, self.epoch, self._extent.unit, self._extent.phase, self._is_known = saved
        self._hold_last_step_back()

    def begin(self, learner: LearnerHandle) -> None:
        self.first = self._of_run()
        if learner.has_trained_before and not (self.is_recovered and self.served < self.first):
            self.served, self.epoch = self.first - 1, self.epoch_of(self.first)
        self.look_ahead()

    @property
    def origin(self) -> int:
        """The `start` with which the run has begun."""
        return self._number_at(origin_of(self._plan.loader).samples)

    @property
    def per_step(self) -> int:
        """The iterations of an optimizer step, or 1 until they are known."""
        return self._extent.unit if self._is_known else 1

    def note_end(self, learner: LearnerHandle) -> None:
        """Moves `first` to where the run stands as this learner stops training. All ranks call it together."""
        if not self._plan.budget:
            read = learner.ranks.of_leader(lambda: self._work.lease and self._work.lease.read.first_missing())
            self.first = max(self.first, self._number_at(read or 0))

    def epoch_of(self, number: int) -> int:
        return number // self._length

    def note(self, number: int, *, has_stepped: bool) -> None:
        """Learns how many iterations an optimizer step has.

        That shows between two steps with no other learner's numbers among them, or after three steps of one size. Until
        then, the leases grow as long as one of them ends within a step.
        """
        extent, place = self._extent, number % self._length + 1
        self._is_unbroken &= number == self._last + 1
        self._last, self._group = number, self._group + 1
        self._sizes += [self._group] * has_stepped
        if has_stepped and place < self._length and (self._is_unbroken or self._sizes.count(self._group) == _ALIKE):
            extent.phase = (place if self._is_unbroken else extent.phase) % self._group
            extent.unit, self._is_known = self._group, True
        elif not has_stepped and self._group >= extent.unit:
            extent.unit, self._is_known = 2 * extent.unit, False
        self.is_regular = self._is_known and (not has_stepped or self._group == extent.unit)
        if has_stepped:
            self._group, self._is_unbroken = 0, True
        if extent.until < extent.end:
            self._hold_last_step_back()

    def look_ahead(self) -> None:
        """Sets `next`. It waits if the run has no work for this learner. All ranks call it together."""
        if not self._plan.await_work():
            self.next = None
        elif self._plan.budget:  # It moves by whole steps, so that `(step + 1) % n == 0` still ends every n-th one.
            after = self.first if self._last < 0 else self._last + 1
            step = self._sizes[-1] if len(self._sizes) > 1 and not self._group else 0  # A first one may be shorter.
            jump = max(-1, (min(self._of_run(), self._count - 1 - step) - after) // step) * step if step else 0
            self.next = max(0, min(after + jump, self._count - 2))
        else:
            self.next = self._number_at(self._work.next_position() or 0)

    def announce(self, decree: tuple[int, str]) -> tuple[int, str]:
        """Tells the run of a decree if that is new, and returns the newest one. Only rank 0 hears of others."""
        return self._work.lease.announce(decree) if self._work.lease else decree

    @contextmanager
    def given_back(self) -> Iterator[None]:
        """Leaves this learner's numbers to the others for the time of a pause, unless the last one was short."""
        if self._work.lease and self._pause_s > _SHORT_PAUSE_S:
            self._work.lease.give_back()
        began = time.monotonic()
        yield
        self._pause_s = time.monotonic() - began

    def _number_at(self, position: int) -> int:
        epoch, place = divmod(position, len(self._plan.loader.dataset))
        return epoch * self._length + min(place // self._samples, self._length - 1)

    def _of_run(self) -> int:
        return min(self._count - 1, int(round(self._plan.progress * self._count, 6)))

    def _hold_last_step_back(self) -> None:
        extent, (epoch, place) = self._extent, divmod(self._count - 1, self._length)
        first = max(0, place - (place - extent.phase) % extent.unit)
        extent.until = epoch * len(self._plan.loader.dataset) + first * self._samples
