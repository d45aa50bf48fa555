"""Keeps a script that evaluates more often than the run syncs from seeing a plateau in the global weights."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from diloco._learner.parts.session import Session
from diloco.integrations._around import around_all


class SyncMark:
    """Tells whether every fragment has been merged since a moment. All ranks use it together."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._marked = self._versions()

    def is_passed(self) -> bool:
        return all(now != then for now, then in zip(self._versions(), self._marked, strict=False))

    def _versions(self) -> list[Any]:
        return self._session.ranks.of_leader(lambda: list(self._session.native.stats()["versions"]))


class Evaluations:
    """Lets at most one of a Trainer's evaluations in each sync count for its patience."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._mark: SyncMark | None = None
        self._step, self._is_early = -1, False
        around_all(ReduceLROnPlateau, "step", self._step_if_counted)

    @property
    def is_too_early(self) -> bool:
        """Whether there is an evaluation after this step, less than a sync after the last one that has counted."""
        return self._is_early and self._step == self._session.progress.steps and not self._session.closed

    def begin(self) -> None:
        """Notes an evaluation. All of them after one step count as one. All ranks call it together."""
        if self._session.closed or self._step == self._session.progress.steps:
            return
        self._step, self._is_early = self._session.progress.steps, bool(self._mark and not self._mark.is_passed())
        if not self._is_early:
            self._mark = SyncMark(self._session)

    def _step_if_counted(self, step: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
        if not self.is_too_early:
            step(*arguments, **options)
