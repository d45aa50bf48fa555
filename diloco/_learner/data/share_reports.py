"""Reports the position of a fixed share to the run, and finds out when the share must go to the run's instead."""

from __future__ import annotations

from collections.abc import Iterable

from diloco._learner.data.journal import Mark
from diloco._learner.data.lease_line import LeaseLine

_STATE_EVERY = 8  # steps


def mark_of_share(marks: Iterable[Mark], share: int, learner: str) -> Mark | None:
    """Other learners may have their own pass through the whole of a dataset that looks the same."""
    return next((mark for mark in marks if mark.at == share and (share >> 32 > 1 or mark.name == learner)), None)


class ShareReports:
    """It lives on rank 0. It reports nothing before it knows the run's mark, which a report would replace."""

    def __init__(self, line: LeaseLine, learner: str, *, knows_record: bool) -> None:
        self.line, self._learner, self._knows_record = line, learner, knows_record
        self._is_recalling = False
        self._target: Mark | None = None
        self._last: tuple[int, Mark] | None = None  # with its token
        self._state_due_in = 0

    def add(self, token: int, mark: Mark) -> None:
        """Records the position after the step that begins with `token`."""
        is_due = self._state_due_in <= 0 or self._last is None or self._last[1].epoch != mark.epoch
        self._state_due_in, self._last = (_STATE_EVERY if is_due else self._state_due_in) - 1, (token, mark)
        self.line.journal.add(token, marks=[mark if is_due else mark._replace(state="")])

    def take_reply(self) -> list[str]:
        """Takes a reply that has come, and returns the learners whose shares it says overlap this one."""
        journal = self.line.journal
        if (reply := self.line.reply()) is None:
            return []
        if not self._is_recalling:
            journal.acknowledge(reply.heard, reply.settled, reply.rewinds)
            return reply.learners
        mark = mark_of_share((Mark(*one) for one in reply.marks), self.line.dataset["share"], self._learner)
        if journal.must_rewind or (mark and self._last and mark[:3] > self._last[1][:3]):
            self._target = mark
        if mark or journal.must_rewind:
            journal.restart(reply.rewinds)
        self._knows_record = True
        return []

    def ask(self) -> None:
        """Sends the next request. The line must be ready."""
        if self._target is None:
            self._is_recalling = not self._knows_record or self.line.journal.must_rewind
            self.line.ask({"recalls": True} if self._is_recalling else self.line.journal.report())

    def take_target(self) -> Mark | None:
        """Returns the run's mark once, if the share must go there."""
        target, self._target = self._target, None
        if target:
            self.line.journal.restart()
            self._last = None
        return target

    def close(self) -> None:
        if self._last and self._last[1].state:
            self.line.journal.add(self._last[0], marks=[self._last[1]])
        self.line.close({} if self._last and self._knows_record and not self._target else None)
