"""Keeps a script that evaluates more often than the run syncs from seeing a plateau in the global weights."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from diloco._base.around import around_all
from diloco._loop.handle import LearnerHandle


class SyncMark:
    """A moment in the run, from which one can tell how much of a sync has passed."""

    def __init__(self, learner: LearnerHandle) -> None:
        self._learner, self._versions = learner, learner.versions()

    def part_merged_until(self, later: SyncMark) -> float:
        """Returns the share of the fragments that were merged between two moments. Only rank 0 knows of any."""
        merged = sum(then != now for then, now in zip(self._versions, later._versions, strict=False))
        return merged / max(1, len(self._versions))

    def is_passed(self) -> bool:
        """Returns whether every fragment has been merged since. All ranks call it together."""
        return self._learner.ranks.of_leader(lambda: self.part_merged_until(SyncMark(self._learner)) == 1)


class Evaluations:
    """Lets at most one of a Trainer's evaluations in each sync count for its patience."""

    def __init__(self, learner: LearnerHandle) -> None:
        self._learner = learner
        self._mark: SyncMark | None = None
        self._step, self._is_early = -1, False
        around_all(ReduceLROnPlateau, "step", self._step_if_counted)

    @property
    def is_too_early(self) -> bool:
        """Whether there is an evaluation after this step, less than a sync after the last one that has counted."""
        return self._is_early and self._step == self._learner.steps and not self._learner.closed

    def begin(self) -> None:
        """Notes an evaluation. All of them after one step count as one. All ranks call it together."""
        if self._learner.closed or self._step == self._learner.steps:
            return
        self._step, self._is_early = self._learner.steps, bool(self._mark and not self._mark.is_passed())
        if not self._is_early:
            self._mark = SyncMark(self._learner)

    def _step_if_counted(self, step: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
        if not self.is_too_early:
            step(*arguments, **options)
