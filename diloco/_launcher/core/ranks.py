"""Decides how a learner has ended, from what its ranks on one host report."""

from __future__ import annotations

import signal

from diloco._launcher.core.events import Outcome

CUT_SHORT = "was ended before it had closed, so its last steps and its optimizer state may be lost"
UNDELIVERED = (
    "has finished while the syncer was away, so the model lacks its last steps. The same command runs it again"
)
HALTED = "has stopped without finishing the step under way. diloco's loaders will read that step's samples again"


class RankTracker:
    def __init__(self) -> None:
        self.first_failure: tuple[int, int] | None = None  # the rank, and its return code
        self.saw_the_budget = self._have_left = self._undelivered = False
        self.signalled = self._is_stopped = self._halted = self._is_refused = False
        self._learners: dict[tuple[int, int], str] = {}  # the last reported state, by process and Learner object
        self._unclosed: set[tuple[int, int]] = set()  # the learners that have made steps
        self._closing: set[tuple[int, int]] = set()

    def take(self, who: int, word: str, detail: int) -> None:
        """Records that the event `word` has happened.

        For "ended", `who` is a rank and `detail` its return code. Otherwise `who` is a process, and `detail` identifies
        a Learner object in it.
        """
        if word == "trains":
            self._unclosed.add((who, detail))
        if word == "closes":
            self._closing.add((who, detail))
        elif word == "closed":
            self._closing.discard((who, detail))
            self._unclosed.discard((who, detail))
        elif word == "signalled":
            self._is_stopped = self._is_stopped or not self.first_failure
            self.signalled = True
        elif word == "ended":
            self.first_failure = self.first_failure or ((who, detail) if detail else None)
        elif word == "halts":
            self._halted = True
        elif word == "refused":
            self._is_refused = True
        elif word == "spent":
            self.saw_the_budget = True
        elif word == "undelivered":
            self._undelivered = True
        elif word == "left":
            self._have_left |= not (self.signalled or self.first_failure)
        elif not (self.signalled or self.first_failure):  # after those, a script closes its learner because it must
            self._learners[who, detail] = word

    @property
    def finished(self) -> bool:
        """Whether the script has finished training. It may still be running."""
        return self.saw_the_budget or self._have_left or set(self._learners.values()) == {"finished"}

    @property
    def lost_work(self) -> bool:
        """Whether the ranks have left with undelivered work, without a stop, a failure or a spent budget."""
        were_made_to = self.signalled or self.first_failure or "stopped" in self._learners.values()
        return self._undelivered and not (self.saw_the_budget or were_made_to)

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
        if succeeded and self.lost_work:
            return Outcome.FAILED
        if succeeded:
            return Outcome.STOPPED if "stopped" in self._learners.values() else Outcome.FINISHED
        has_raised = self.first_failure and self.first_failure[1] > 0 and not self.signalled
        if has_raised and self._is_refused:
            return Outcome.REFUSED
        return Outcome.FAILED if has_raised else Outcome.KILLED
