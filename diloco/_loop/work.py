"""Keeps a learner in its loop until the work of all learners is merged."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from diloco._base.display.waiting import WaitLine
from diloco._base.patience import PAUSE_S, Patience
from diloco._base.rank_reports import Event, report
from diloco._learner.data.ordered import OrderedSteps
from diloco._loop.handle import LearnerHandle

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.02, 2.0  # between two requests, which may cross a slow link
_RESTART_S = 60.0  # After a `break`, no learner may be left to make up for lost work, unless one is restarted.


def await_work(
    source: OrderedSteps, learner: LearnerHandle, is_stopped: Callable[[], bool], limit_s: float | None, *, ends: bool
) -> bool:
    """Returns whether a source that has run out gets a further batch. All ranks call it together.

    The learner delivers its updates and waits, since the others may still lose theirs. One that
    `ends` the loop then takes what lies beyond `until`, with all earlier work in its weights.
    """
    source.leave_unstepped()
    extent, patience, pause_s = source.extent, Patience(PAUSE_S), 0.0
    for_restart = Patience(_RESTART_S)
    deadline = time.monotonic() + (limit_s or math.inf)
    line = WaitLine("the other learners' last updates", lambda text: learner.warn("long-wait", text))

    def ask() -> tuple[int, bool]:
        lease = source.lease
        assert lease
        lease.refresh()
        line.show()
        progress = lease.merged_to, len(lease.read)
        limit = for_restart if lease.has_left and lease.read.first_missing() < extent.end else patience
        return progress[0], (now := time.monotonic()) < deadline and limit.lasts(now, progress, learner.mean_step_s)

    while True:
        merged_to, is_patient = learner.ranks.of_leader(ask)
        if is_stopped():
            return False
        if source.next_position() is not None:
            return True
        if merged_to >= (extent.end if ends else extent.until):
            return False
        if not is_patient:
            learner.warn("finished-late", "other learners' last steps are not merged, so this script ends without them")
            return False
        if merged_to >= extent.until:
            extent.until, pause_s = extent.end, 0.0
        report(Event.WAITS)
        if learner.donate():  # A restarted learner may need the optimizer's state before it can make the missing steps.
            pause_s = 0.0
        time.sleep(pause_s)
        if not learner.deliver(limit_s and max(_FIRST_PAUSE_S, deadline - time.monotonic())):
            return False
        pause_s = min(_FIRST_PAUSE_S + 1.2 * pause_s, _LONGEST_PAUSE_S)
