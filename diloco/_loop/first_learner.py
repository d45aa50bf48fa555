"""Keeps short epochs from passing without the site's first learner, whose script picks the best of them."""

from __future__ import annotations

import math
import time
from contextlib import suppress

from diloco._base.config import variable
from diloco._base.display.waiting import WaitLine
from diloco._base.launch import this_launch
from diloco._base.rank_reports import Event, report
from diloco._loop.handle import LearnerHandle
from diloco._loop.peers import leads_site, site_directory

_HEAD_START = 0.25  # epochs
_LONGEST_WAIT_S = 30.0  # A small script starts, or restarts, within this time.
_ASK_EVERY_S, _DONOR_STEP_S = 0.02, 1.0
_ABSENT, _RECOVERS = -2, -1  # These stand in for the number of an epoch.


class FirstLearner:
    """Tells a site's other learners in which epoch the first one trains. Each makes it before it recovers.

    They pause after a quarter of an epoch that it has not begun, until that epoch is 30 s old. So nobody waits in a run
    with long epochs. A first learner that stays away is waited for only once.
    """

    def __init__(self) -> None:
        site = site_directory()
        self._file, self._launch = site.script_results / "epoch", str(site.launch_id())
        self._number: float = _ABSENT  # of the epoch that the first learner has announced, or that another has entered
        self._look_at, self._wait_until = math.inf, 0.0
        self._given_up_in: float | None = None
        if self._announced() < math.inf:
            self.announce(_RECOVERS)

    def announce(self, number: float) -> None:
        """Says that this learner trains in that epoch. After infinity, nobody waits for it in this launch."""
        if number != self._number and leads_site() and variable("RANK", "0") == "0":
            self._number = number
            with suppress(OSError):
                self._file.write_text(f"{number} {self._launch}")

    def wait_if_ahead(self, epoch: float, learner: LearnerHandle) -> None:
        """Pauses if that is due. All ranks call it together after a step, with the epochs that the run has read."""
        if leads_site() or this_launch().lockstep:
            return
        if int(epoch) > self._number:
            self._look_at = min(self._look_at, epoch + _HEAD_START)
            self._number, self._wait_until = int(epoch), time.monotonic() + _LONGEST_WAIT_S
        if epoch < self._look_at:
            return
        line = WaitLine("the site's first learner to begin this epoch", lambda text: learner.warn("long-wait", text))
        asked_at = time.monotonic()
        while (behind_in := learner.ranks.of_leader(self._behind_in)) is not None:
            if learner.donate() or behind_in != _RECOVERS:
                asked_at = time.monotonic()
            if all(learner.ranks.gather(time.monotonic() > asked_at + _DONOR_STEP_S)):
                return  # A donor needs steps to adopt the run's weights, and to collect state that its ranks divide.
            line.show()
            report(Event.WAITS)
            time.sleep(_ASK_EVERY_S)
        self._look_at = math.inf

    def _behind_in(self) -> float | None:
        """Returns what the first learner has announced, if it is to be waited for."""
        number = self._announced()
        if number < self._number and time.monotonic() > self._wait_until:
            self._given_up_in = number
        return number if number < self._number and number != self._given_up_in else None

    def _announced(self) -> float:
        with suppress(OSError, ValueError):
            number, _, launch = self._file.read_text().partition(" ")
            if launch == self._launch:
                return float(number)
        return _ABSENT
