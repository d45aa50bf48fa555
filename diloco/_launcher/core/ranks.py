"""Decides how a learner has ended, from what its ranks on one host report."""

from __future__ import annotations

import signal

from diloco._launcher.core.events import Outcome


class Ranks:
    def __init__(self) -> None:
        self.first_failure: tuple[int, int] | None = None  # the rank, and its return code
        self.saw_the_budget = False
        self._signalled = False
        self._learners: dict[tuple[int, int], str] = {}  # the last word, by process and object

    def take(self, who: int, word: str, detail: int) -> None:
        """Records a report. `who` is a rank for "ended", and otherwise a process."""
        if word == "signalled":
            self._signalled = True
        elif word == "ended":
            self.first_failure = self.first_failure or ((who, detail) if detail else None)
        elif word == "spent":
            self.saw_the_budget = True
        elif not (self._signalled or self.first_failure):  # after those, a script closes its learner because it must
            self._learners[who, detail] = word

    @property
    def finished(self) -> bool:
        """Whether the script has left its training behind."""
        return self.saw_the_budget or set(self._learners.values()) == {"finished"}

    @property
    def are_stranded(self) -> bool:
        """Whether the others would wait for a dead rank. After SIGTERM they deliver their work instead."""
        return bool(self.first_failure and self.first_failure[1] != -signal.SIGTERM and not self._signalled)

    def outcome(self, succeeded: bool) -> Outcome:
        """Returns how the learner has ended. The errors of later ranks are only consequences of the first."""
        if succeeded:
            return Outcome.STOPPED if "stopped" in self._learners.values() else Outcome.FINISHED
        has_raised = self.first_failure and self.first_failure[1] > 0 and not self._signalled
        return Outcome.FAILED if has_raised else Outcome.KILLED
