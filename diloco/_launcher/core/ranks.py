"""Decides how a learner has ended, from what its ranks on one host report."""

from __future__ import annotations

import signal

from diloco._base.rank_reports import Event, RankReport
from diloco._launcher.core.events import Outcome

CUT_SHORT = "was ended before it had closed, so its last steps and its optimizer state may be lost"
UNDELIVERED = (
    "has finished while the syncer was unreachable, so the model lacks its last steps. The same command reruns it"
)
LEFT_LOOP = (
    "the script has ended within its loop, so the run cannot tell whether its training is over. Expected the loop to "
    "run to its end, or to be left by a `break` out of a `for` statement that alone holds its iterator"
)
HALTED = "has stopped without finishing the step under way. diloco's loaders will read that step's samples again"


class RankTracker:
    def __init__(self) -> None:
        self.first_failure: tuple[int, int] | None = None  # the rank, and its return code
        self.saw_the_budget = self._have_left = self._undelivered = False
        self.signalled = self._is_stopped = self._halted = self.has_looped = False
        self._refusal: Outcome | None = None
        self._learners: dict[tuple[int, int], Event] = {}  # the last reported state, by process and Learner object
        self._unclosed: set[tuple[int, int]] = set()  # the learners that have made steps
        self._closing: set[tuple[int, int]] = set()

    def take(self, report: RankReport) -> None:
        learner, is_free = (report.who, report.detail), not (self.signalled or self.first_failure)
        if report.event is Event.TRAINS:
            self._unclosed.add(learner)
        match report.event:
            case Event.CLOSES:
                self._closing.add(learner)
            case Event.CLOSED:
                self._closing.discard(learner)
                self._unclosed.discard(learner)
            case Event.SIGNALLED:
                self._is_stopped = self._is_stopped or not self.first_failure
                self.signalled = True
            case Event.ENDED if report.detail:
                self.first_failure = self.first_failure or (report.who, report.detail)
            case Event.LOOPS:
                self.has_looped = True
            case Event.HALTS:
                self._halted = True
            case Event.REFUSED:
                self._refusal = self._refusal or Outcome.REFUSED
            case Event.SCRIPT_REFUSED:
                self._refusal = Outcome.SCRIPT_REFUSED
            case Event.SPENT:
                self.saw_the_budget = True
            case Event.UNDELIVERED:
                self._undelivered = True
            case Event.LEFT:
                self._have_left |= is_free
            # After a signal or a failure, a script closes its learner because it must.
            case Event.TRAINS | Event.FINISHED | Event.STOPPED if is_free:
                self._learners[learner] = report.event

    @property
    def finished(self) -> bool:
        """Whether the script has finished training. It may still be running."""
        return self.saw_the_budget or self._have_left or set(self._learners.values()) == {Event.FINISHED}

    @property
    def lost_work(self) -> bool:
        """Whether the ranks have left with undelivered work, without a stop, a failure or a spent budget."""
        were_made_to = self.signalled or self.first_failure or Event.STOPPED in self._learners.values()
        return self._undelivered and not (self.saw_the_budget or were_made_to)

    @property
    def is_in_loop(self) -> bool:
        """Whether the script has begun a loop that has neither come to its end nor been stopped."""
        return self.has_looped and not (self.finished or self.signalled or Event.STOPPED in self._learners.values())

    @property
    def are_closing(self) -> bool:
        """Whether any rank is delivering its work or storing its state."""
        return bool(self._closing)

    @property
    def were_cut_short(self) -> bool:
        """Whether a signal has ended a rank that had trained and not yet closed. It is valid once all have ended."""
        return self._is_stopped and bool(self._unclosed)

    @property
    def gave_up_step(self) -> bool:
        """Whether the ranks have abandoned a step under way, and have closed with the steps before it."""
        return self._halted and not (self.finished or self._unclosed)

    @property
    def are_stranded(self) -> bool:
        """Whether a rank has died and the others would wait for it. After SIGTERM they deliver their work instead."""
        return bool(self.first_failure and self.first_failure[1] != -signal.SIGTERM and not self.signalled)

    def outcome(self, succeeded: bool) -> Outcome:
        """Returns how the learner has ended. The errors of later ranks are only consequences of the first."""
        if succeeded and self.is_in_loop:
            return Outcome.SCRIPT_REFUSED
        if succeeded and self.lost_work:
            return Outcome.FAILED
        if succeeded:
            return Outcome.STOPPED if Event.STOPPED in self._learners.values() else Outcome.FINISHED
        has_raised = self.first_failure and self.first_failure[1] > 0 and not self.signalled
        if has_raised and self._refusal:
            return self._refusal
        return Outcome.FAILED if has_raised else Outcome.KILLED
