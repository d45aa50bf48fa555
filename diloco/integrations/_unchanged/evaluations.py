"""Keeps a script from taking two evaluations of the same global weights for a plateau."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from diloco._learner.parts.session import Session
from diloco.integrations._around import around_all


class Evaluations:
    """Notices when no merge has arrived between two evaluations, as with short epochs or while the syncer is away."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._versions: object = None  # of the weights that were last evaluated
        self._last_step = self._step_of_repeat = -1
        around_all(ReduceLROnPlateau, "step", self.unless_repeat)

    @property
    def is_repeat(self) -> bool:
        """Whether the evaluation after this step sees the same weights as the one before it."""
        return self._step_of_repeat == self._session.progress.steps and not self._session.closed

    def begin(self) -> None:
        """Notes an evaluation. All of them after one step count as one. All ranks call it together."""
        session, step = self._session, self._session.progress.steps
        if session.closed or step == self._last_step:
            return
        versions = session.ranks.of_leader(lambda: session.native.stats()["versions"])
        if versions == self._versions:
            self._step_of_repeat = step
        self._versions, self._last_step = versions, step

    def unless_repeat(self, judge: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        return None if self.is_repeat else judge(*arguments, **options)
