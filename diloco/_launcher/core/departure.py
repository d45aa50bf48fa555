"""Decides how long to wait for learners that are leaving and that this launcher has not started."""

from __future__ import annotations

from collections.abc import Iterable

from diloco._base.patience import PAUSE_S, Patience
from diloco._launcher.core.context import Context


class Departure:
    """Waits for learners to leave: for a given least time, and without a deadline also while they make progress."""

    def __init__(self, context: Context) -> None:
        self._context, self._waited, self._patience = context, context.timer(), Patience(PAUSE_S)

    def hold(self) -> None:
        """Stops the clock of the wait until the next call of is_awaited()."""
        self._waited.pause()

    def is_awaited(self, names: Iterable[str], least_s: float) -> bool:
        context = self._context
        self._waited.start()
        members = [one for one in map(context.view.members.get, names) if one and one.connected and one.step]
        progress = {(one.incarnation, one.step, one.delivered) for one in members}
        pace_s = max((max(one.step_s, one.upload_s) for one in members), default=0.0)
        gets_further = self._patience.lasts(context.now, progress, pace_s) and bool(members)
        return self._waited.elapsed_s < least_s or (gets_further and not context.has_deadline)
