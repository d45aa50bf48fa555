"""The positions that one learner holds. Its rank 0 reports and renews them in the background."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

from diloco._learner.data.journal import Mark
from diloco._learner.data.lease_line import LeaseLine, is_connected, next_token
from diloco._learner.data.spans import Spans
from diloco._learner.data.spare import spare, spare_ahead
from diloco._learner.parts.session import Session
from diloco._model.native import _C

_PORTIONS = 4  # A lease lasts for at least this many renewals.
_MOST_STEPS = 256
_MOST_STEPS_PER_PORTION = 16
_LEASED_FRACTION = 0.01  # All leases together hold about this much of an epoch.
_REPORTS_PER_SYNC = 4
_REPORT_EVERY_S = 5.0
_FIRST_LEASE_S, _NEXT_FILE_S = 10.0, 3.0
_MOST_READ_SPANS, _MOST_HELD_SPANS = 8192, 1024  # These are the protocol's limits.


class Lease:
    def __init__(self, line: LeaseLine, read: Spans) -> None:
        self.read = read  # These are merged or under way in the whole run, as far as this learner knows.
        self._merged = read  # Requests repeat these, which completes the record of a restarted syncer.
        self.refusal = ""
        self.connected = 0  # learners with leases
        self._line = line
        self._own = Spans()  # This process has passed over these, and no reply has named them yet.
        self._stock = Spans()
        self._drawn = Spans()  # The loader has these, and no step has trained on them yet.
        self._taken = Spans()  # These were read or leased at the last reply.
        self._others: frozenset[str] = frozenset()
        self._due_at, self._batches, self._sync_every = 0.0, 0, 0
        self._warned = False

    def mark_trained(self, session: Session, positions: Spans, marks: Iterable[Mark] = ()) -> None:
        """Records what the coming step trains on. It is read for good once that step is merged."""
        self._line.journal.add(next_token(session), positions, marks)
        self._take_out(positions)

    def mark_loaded(self, positions: Spans) -> None:
        """Records what a checkpoint has read. The syncer may overrule that."""
        self._merged |= positions
        self._take_out(positions)

    def _take_out(self, positions: Spans) -> None:
        self.read |= positions
        self._drawn -= positions
        self._stock -= positions

    def claim(self, positions: Spans) -> None:
        """They count as read, although nobody has leased them."""
        self.read |= positions
        self._own |= positions

    def put_back(self) -> None:
        """The loader has dropped what it had drawn."""
        self._stock, self._drawn = self._stock | self._drawn, Spans()

    def renew(self, session: Session) -> None:
        """Call it after each batch. It takes a reply that has come, and sends the next request if one is due."""
        self._take_reply(session)
        self._batches += 1
        if self._batches >= self._sync_every // _REPORTS_PER_SYNC or time.monotonic() >= self._due_at:
            self._ask(session, self._wanted())

    def close(self) -> None:
        """Returns what has not been read to the run."""
        self._line.close(self._request(Spans(), 0))

    def _wanted(self) -> int:
        return 0

    def _ask(self, session: Session, want: int) -> None:
        if not self.refusal and self._line.is_ready(session):
            self._line.ask(self._request(self._stock | self._drawn, want) | self._line.journal.report())
            self._due_at, self._batches = time.monotonic() + _REPORT_EVERY_S, 0

    def _request(self, held: Spans, want: int) -> dict[str, Any]:
        spans = {"read": self._merged.edges[: 2 * _MOST_READ_SPANS], "held": held.edges[: 2 * _MOST_HELD_SPANS]}
        return spans | {"own": self._own.edges[: 2 * _MOST_READ_SPANS], "want": want, "connected": self.connected}

    def _take_reply(self, session: Session) -> None:
        if (reply := self._line.reply()) and reply.refusal:
            self.refusal = reply.refusal
        elif reply:
            self._take_grant(session, reply)

    def _take_grant(self, session: Session, reply: _C.LeaseGrant) -> None:
        self._warned, self._sync_every = False, reply.sync_every
        if reply.overrules:
            self._merged = Spans()
            session.warn(
                "data-position",
                "its position in the data is far ahead of the run's, as in a checkpoint from before the run went back. "
                "It continues from the run's position",
            )
        settled = self._line.journal.acknowledge(reply.heard, reply.settled, reply.rewinds)
        self._merged |= Spans(reply.merged)
        self._own -= self._merged
        self.read = self._merged | Spans(reply.read) | self._own | self._line.journal.unheard()
        self._note_given_back(settled - self.read)
        self._stock = (self._stock | Spans(reply.granted)) - self.read - self._drawn
        if not reply.waits:  # Otherwise the syncer has restarted, and has not heard from all learners yet.
            self._taken, self._others, self.connected = Spans(), frozenset(), 0
        self._taken |= Spans(reply.taken)
        self._others |= set(reply.learners) - {session.learner_id}
        self.connected = max(self.connected, reply.connected)

    def _note_given_back(self, positions: Spans) -> None:
        """Its own work on these was dropped. The syncer leases them again."""

    def _draw(self, session: Session, count: int) -> Spans:
        if (lacking := count - len(self._stock)) > 0:
            self._stock |= self._spare(lacking, self._taken | self.read | self._drawn | self._stock, session.learner_id)
            self._warn_of_trouble(session)
        portion = self._stock.lowest(count)
        self._stock -= portion
        self._drawn |= portion
        return portion

    def _spare(self, count: int, taken: Spans, learner_id: str) -> Spans:
        return spare(count, taken, self._line.dataset["samples"], learner_id, self._others)

    def _warn_of_trouble(self, session: Session) -> None:
        trouble = self._line.trouble if is_connected(session) else "the syncer is away"
        if trouble and not self._warned:
            self._warned = True
            session.warn(
                "no-lease",
                f"it has no lease on data ({trouble}). It chooses unread samples itself until it gets one, and other "
                "learners may choose some of the same",
            )


class SampleLease(Lease):
    """It never waits for a renewal. A step has `step` samples of `tokens` each, and workers prefetch `ahead` steps."""

    def __init__(self, line: LeaseLine, read: Spans, step: int, ahead: int = 0, tokens: float = 0.0) -> None:
        super().__init__(line, read)
        self._step, self._ahead, self._tokens = step, ahead, tokens

    def begin(self, session: Session) -> None:
        self._ask(session, self._wanted())
        self._line.wait(session, _FIRST_LEASE_S)

    def draw(self, session: Session) -> Spans:
        """Returns the samples of the next few whole steps."""
        self._take_reply(session)
        self._due_at = 0.0
        steps = min(self._steps() // _PORTIONS, _MOST_STEPS_PER_PORTION, len(self._stock) // self._step)
        return self._draw(session, max(1, steps) * self._step)

    def _steps(self) -> int:
        if not self.connected:
            return _PORTIONS
        steps = int(self._line.dataset["samples"] * _LEASED_FRACTION / (self.connected * self._step))
        return max(_PORTIONS, min(_MOST_STEPS, steps))

    def _wanted(self) -> int:
        """A stock of the next epoch must not keep it from asking for samples that were given back in this one."""
        size = self._line.dataset["samples"]
        later = self._stock - Spans.below(((self._taken | self._stock).first_missing() // size + 1) * size)
        return max(0, (self._steps() + self._ahead) * self._step - len(self._stock - later))

    def _request(self, held: Spans, want: int) -> dict[str, Any]:
        return super()._request(held, want) | {"tokens": self._tokens}


class SequenceLease(SampleLease):
    """It only goes back for its own dropped work. It is short, because the others pass what a lost learner leaves."""

    _floor, _given_back = 0, Spans()

    def _note_given_back(self, positions: Spans) -> None:
        self._given_back |= positions
        self._stock |= positions

    def put_back(self) -> None:
        self._floor = min([self._floor, *self._drawn.edges])
        super().put_back()

    def _steps(self) -> int:
        return max(_PORTIONS, min(_MOST_STEPS_PER_PORTION, self._sync_every))

    def _request(self, held: Spans, want: int) -> dict[str, Any]:
        return super()._request(held, want) | {"from": self._floor}

    def _draw(self, session: Session, count: int) -> Spans:
        self._stock -= Spans.below(self._floor) - self._given_back
        portion = super()._draw(session, count)
        self._floor, self._given_back = max(self._floor, portion.edges[-1]), self._given_back - portion
        return portion

    def _spare(self, count: int, taken: Spans, learner_id: str) -> Spans:
        return spare_ahead(count, taken, self._floor, learner_id, self._others)


class FileLease(Lease):
    """It asks for a file only when one has ended, because a file in stock could outlast its epoch at a slow learner.
    That takes a round trip. It does not wait for a syncer that is away or has left a request unanswered."""

    def __init__(self, line: LeaseLine, read: Spans) -> None:
        super().__init__(line, read)
        self._begun: dict[int, Mark] = {}

    def rewind_if_due(self) -> bool:
        """Gives up all files if work on them was dropped. They come back with the marks of the merged work."""
        if is_due := self._line.journal.must_rewind:
            self._line.journal.restart()
            self.read, self._drawn, self._stock, self._begun = self._merged, Spans(), Spans(), {}
        return is_due

    def earlier_marks(self, session: Session, name: str) -> list[Mark]:
        """Returns how far the run has read the named file in streams that had other files."""
        reply = self._line.recall(session, name) if name and self._line.is_ready(session) else None
        return [Mark(*mark) for mark in reply.marks] if reply else []

    def pass_over(self, mark: Mark) -> None:
        """Counts a drawn file as read."""
        self._line.journal.add(0, file := Spans([mark.at, mark.at + 1]), [mark])
        self._take_out(file)

    def holds(self, file: int) -> bool:
        return file in self._drawn and not self.refusal

    def draw(self, session: Session, count: int) -> list[Mark]:
        """Returns that many files, each with the place that its last reader has reported."""
        patience_s = _NEXT_FILE_S if self.connected else _FIRST_LEASE_S
        self._line.wait(session, patience_s)
        self._take_reply(session)
        self._ask(session, max(0, count - len(self._stock)))
        self._line.wait(session, patience_s)
        self._take_reply(session)
        self._begun = {file: mark for file, mark in self._begun.items() if file not in self.read}
        files, self._stock = self._draw(session, count), Spans()
        return [self._begun.get(file, Mark(file)) for file in files]

    def _take_grant(self, session: Session, reply: _C.LeaseGrant) -> None:
        super()._take_grant(session, reply)
        self._begun = {file: mark for file, mark in self._begun.items() if file not in Spans(reply.granted)}
        self._begun |= {mark[0]: Mark(*mark) for mark in reply.marks}
        self._drawn -= Spans(reply.lost) | self.read
        self._stock -= Spans(reply.lost)
