"""Keeps a learner in its loop until the work of all learners is merged."""

from __future__ import annotations

import time
from collections.abc import Callable

from diloco._base.display.waiting import WaitLine
from diloco._base.patience import PAUSE_S, Patience
from diloco._base.rank_reports import Event, report
from diloco._learner.data.ordered import OrderedSteps
from diloco._loop.handle import LearnerHandle

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.02, 2.0  # between two requests, which may cross a slow link


def await_work(source: OrderedSteps, learner: LearnerHandle, is_stopped: Callable[[], bool], *, ends: bool) -> bool:
    """Returns whether the source has a further batch. All ranks call it together.

    If the run has none, the learner delivers its updates and waits, since the others may still lose theirs. One that
    `ends` the loop then takes what lies beyond `until`, with all earlier work in its weights.
    """
    if source.next_position() is not None:
        return True
    source.leave_unstepped()
    extent, patience, pause_s = source.extent, Patience(PAUSE_S), 0.0
    line = WaitLine("the other learners' last updates", lambda text: learner.warn("long-wait", text))

    def ask() -> tuple[int, bool]:
        assert source.lease
        source.lease.refresh()
        line.show()
        progress = source.lease.merged_to, len(source.lease.read)
        return progress[0], patience.lasts(time.monotonic(), progress, learner.mean_step_s)

    while True:
        merged_to, is_patient = learner.ranks.of_leader(ask)
        if source.next_position() is not None:
            return True
        if merged_to >= (extent.end if ends else extent.until) or is_stopped():
            return False
        if not is_patient:
            learner.warn("finished-late", "other learners' last steps are not merged, so this script ends without them")
            return False
        if merged_to >= extent.until:
            extent.until, pause_s = extent.end, 0.0
        report(Event.WAITS)
        time.sleep(pause_s)
        if not learner.deliver():
            return False
        pause_s = min(_FIRST_PAUSE_S + 1.2 * pause_s, _LONGEST_PAUSE_S)
