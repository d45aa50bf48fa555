"""Decides when the first site takes a snapshot."""

from __future__ import annotations

from diloco._base.display import units
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import AnnounceSnapshots, Cancel, Outcome, Say, TakeSnapshot
from diloco._launcher.core.view import View

_RETRY_S = 300.0


class SnapshotSchedule:
    def __init__(self, context: Context) -> None:
        self._context, self._every_s = context, context.options.snapshot_every_s
        self._retry_s = min(_RETRY_S, self._every_s)
        self._due_at = 0.0
        self._tokens = 0  # at the last try
        self._is_announced = self._is_pending = False

    @property
    def is_pending(self) -> bool:
        return self._is_pending

    def begin(self) -> None:
        """Counts the interval from the run's last snapshot, since each launch may be shorter than the interval."""
        self._due_at = self._context.now + max(0.0, self._every_s - self._context.seen.snapshot_age_s)

    def advance(self, trains: bool, *, shards_move: bool = False) -> None:
        context, view = self._context, self._context.answer
        if result := context.seen.results.get(TakeSnapshot()):
            self._is_pending, self._due_at = False, context.now + self._every_s
            if result.outcome is not Outcome.FINISHED:
                self._due_at, again = context.now + self._retry_s, units.duration(self._retry_s)
                context.do(
                    Say(f"Warning: no snapshot was taken: {result.text}. The next try is in {again}.", "no-snapshot")
                )
        if self._is_pending and not trains:
            self._is_pending = False
            context.do(Cancel(TakeSnapshot()))
        if not (trains and self._every_s and view and view.rounds_merged):
            return
        if not self._is_announced:
            self._is_announced = True
            context.do(AnnounceSnapshots())
        if not (self._is_pending or shards_move) and self._is_due(view):
            self._is_pending, self._tokens = True, view.tokens
            context.do(TakeSnapshot())

    def _is_due(self, view: View) -> bool:
        """Whether to take one now. Learners that are starting would not be in it, so it waits a while for them."""
        training = sum(member.connected and member.step > 0 for member in view.members.values())
        wait_s = 0.0 if training >= self._context.options.learners else self._retry_s
        return training > 0 and view.tokens != self._tokens and self._context.now >= self._due_at + wait_s
