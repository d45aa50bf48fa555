"""Reports the position of a fixed share to the run, and finds out when the share must go to the run's instead."""

from __future__ import annotations

from collections.abc import Iterable

from diloco._learner.data.journal import Cursor
from diloco._learner.data.lease_client import LeaseClient

_STATE_EVERY = 8  # steps
# A batch counts only when all fragments have its step, so its report can wait for a small part of a sync.
_REPORTS_PER_SYNC, _MOST_STEPS_PER_REPORT = 8, 3


def cursor_of_share(cursors: Iterable[Cursor], share: int, learner: str) -> Cursor | None:
    """Returns the share's cursor. Learners that each read a whole dataset have one each."""
    return next(
        (cursor for cursor in cursors if cursor.at == share and (share >> 32 > 1 or cursor.name == learner)), None
    )


class ShareReports:
    """Reports from rank 0, but not before it knows the run's cursor, which a report would replace."""

    def __init__(self, client: LeaseClient, learner: str, *, knows_record: bool) -> None:
        self.client, self._learner, self._knows_record = client, learner, knows_record
        self._is_recalling = False
        self._target: Cursor | None = None
        self._last: tuple[int, Cursor] | None = None  # with its token
        self._state_due_in = self._report_due_in = self._report_every = 0

    def add(self, token: int, cursor: Cursor) -> None:
        """Records the position after the step that begins with `token`."""
        is_due = self._state_due_in <= 0 or self._last is None or self._last[1].epoch != cursor.epoch
        self._state_due_in, self._last = (_STATE_EVERY if is_due else self._state_due_in) - 1, (token, cursor)
        self._report_due_in -= 1
        self.client.journal.add(token, cursors=[cursor if is_due else cursor._replace(state="")])

    def take_reply(self) -> list[str]:
        """Takes a reply that has come, and returns the learners whose shares it says overlap this one."""
        journal = self.client.journal
        if (reply := self.client.reply()) is None:
            return []
        if not self._is_recalling:
            self._report_every = min(reply.sync_every // _REPORTS_PER_SYNC, _MOST_STEPS_PER_REPORT)
            journal.acknowledge(reply.heard, reply.settled, reply.rewinds)
            return reply.learners
        cursor = cursor_of_share((Cursor(*one) for one in reply.marks), self.client.dataset["share"], self._learner)
        if journal.must_rewind or (cursor and self._last and cursor[:3] > self._last[1][:3]):
            self._target = cursor
        if cursor or journal.must_rewind:
            journal.restart(reply.rewinds)
        self._knows_record = True
        return []

    def ask(self) -> None:
        """Sends the next request if it is due, and the client is ready."""
        recalls = not self._knows_record or self.client.journal.must_rewind
        if self.client.is_ready() and self._target is None and (recalls or self._report_due_in <= 0):
            self._is_recalling, self._report_due_in = recalls, self._report_every
            self.client.ask({"recalls": True} if recalls else self.client.journal.report())

    def take_target(self) -> Cursor | None:
        """Returns the run's cursor once, if the share must go there."""
        target, self._target = self._target, None
        if target:
            self.client.journal.restart()
            self._last = None
        return target

    def close(self) -> None:
        if self._last and self._last[1].state:
            self.client.journal.add(self._last[0], cursors=[self._last[1]])
        self.client.close({} if self._last and self._knows_record and not self._target else None)
