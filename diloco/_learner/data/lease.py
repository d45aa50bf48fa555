"""The positions that one learner holds. Its rank 0 reports and renews them in the background."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

from diloco._learner.data.journal import Cursor
from diloco._learner.data.lease_client import LeaseClient
from diloco._learner.data.spans import Spans
from diloco._learner.data.spare import spare, spare_ahead
from diloco._model.native import _C

_PORTIONS = 4  # A lease lasts for at least this many renewals.
_MOST_STEPS = 256
_MOST_STEPS_PER_PORTION = 16
_LEASED_FRACTION = 0.01  # All leases together hold about this much of an epoch.
_REPORTS_PER_SYNC = 4
_REPORT_EVERY_S = 5.0
FIRST_LEASE_S, _NEXT_FILE_S = 10.0, 3.0
_MOST_READ_SPANS, _MOST_HELD_SPANS = 8192, 1024  # These are the protocol's limits.


class Lease:
    def __init__(self, client: LeaseClient, read: Spans) -> None:
        self.read = read  # These are merged or under way in the whole run, as far as this learner knows.
        self._merged = read  # Requests repeat these, which completes the record of a restarted syncer.
        self.refusal = ""
        self.connected = 0  # learners with leases
        self._client = client
        self._own = Spans()  # This process has passed over these, and no reply has named them yet.
        self._stock = Spans()
        self._drawn = Spans()  # The loader has these, and no step has trained on them yet.
        self._taken = Spans()  # These were read or leased at the last reply.
        self._others: frozenset[str] = frozenset()
        self._due_at, self._batches, self._sync_every = 0.0, 0, 0
        self._warned = False

    def note_trained(self, positions: Spans, cursors: Iterable[Cursor] = ()) -> None:
        """Records what the coming step trains on. It is read for good once that step is merged."""
        self._client.journal.add(self._client.next_token(), positions, cursors)
        self._take_out(positions)

    def note_loaded(self, positions: Spans) -> None:
        """Records what a checkpoint has read. The syncer may overrule that."""
        self._merged |= positions
        self._take_out(positions)

    def _take_out(self, positions: Spans) -> None:
        self.read |= positions
        self._drawn -= positions
        self._stock -= positions

    def claim(self, positions: Spans) -> None:
        """Counts the positions as read, although nobody has leased them."""
        self._take_out(positions)
        self._own |= positions

    def put_back(self) -> None:
        """Returns what the loader had drawn to the stock."""
        self._stock, self._drawn = self._stock | self._drawn, Spans()

    def renew(self) -> None:
        """Takes a reply that has come, and sends the next request if one is due. Call it after each batch."""
        self._take_reply()
        self._batches += 1
        if self._batches >= self._sync_every // _REPORTS_PER_SYNC or time.monotonic() >= self._due_at:
            self._ask(self._wanted())

    def close(self) -> None:
        """Returns what has not been read to the run."""
        self._client.close(self._request(Spans(), 0))

    def _wanted(self) -> int:
        return 0

    def _ask(self, want: int) -> None:
        if not self.refusal and self._client.is_ready():
            self._client.ask(self._request(self._stock | self._drawn, want) | self._client.journal.report())
            self._due_at, self._batches = time.monotonic() + _REPORT_EVERY_S, 0

    def _request(self, held: Spans, want: int) -> dict[str, Any]:
        spans = {"read": self._merged.edges[: 2 * _MOST_READ_SPANS], "held": held.edges[: 2 * _MOST_HELD_SPANS]}
        return spans | {"own": self._own.edges[: 2 * _MOST_READ_SPANS], "want": want, "connected": self.connected}

    def _take_reply(self) -> None:
        if (reply := self._client.reply()) and reply.refusal:
            self.refusal = reply.refusal
        elif reply:
            self._take_grant(reply)

    def _take_grant(self, reply: _C.LeaseGrant) -> None:
        self._warned, self._sync_every = False, reply.sync_every
        if reply.overrules:
            self._merged = Spans()
            self._client.session.warn(
                "data-position",
                "its position in the data is far ahead of the run's, as in a checkpoint from before the run went back. "
                "It continues from the run's position",
            )
        settled = self._client.journal.acknowledge(reply.heard, reply.settled, reply.rewinds)
        self._merged |= Spans(reply.merged)
        self._own -= self._merged
        self.read = self._merged | Spans(reply.read) | self._own | self._client.journal.unheard()
        self._note_given_back(settled - self.read)
        self._stock = (self._stock | Spans(reply.granted)) - self.read - self._drawn
        if not reply.waits:  # Otherwise the syncer has restarted, and has not heard from all learners yet.
            self._taken, self._others, self.connected = Spans(), frozenset(), 0
        self._taken |= Spans(reply.taken)
        self._others |= set(reply.learners) - {self._client.session.learner_id}
        self.connected = max(self.connected, reply.connected)

    def _note_given_back(self, positions: Spans) -> None:
        """Notes positions whose work was dropped. The syncer leases them again."""

    def _draw(self, count: int) -> Spans:
        if (lacking := count - len(self._stock)) > 0:
            self._stock |= self._spare(
                lacking, self._taken | self.read | self._drawn | self._stock, self._client.session.learner_id
            )
            self._warn_of_trouble()
        portion = self._stock.lowest(count)
        self._stock -= portion
        self._drawn |= portion
        return portion

    def _spare(self, count: int, taken: Spans, learner_id: str) -> Spans:
        return spare(count, taken, self._client.dataset["samples"], learner_id, self._others)

    def _warn_of_trouble(self) -> None:
        trouble = self._client.trouble if self._client.is_connected() else "the syncer is unreachable"
        if trouble and not self._warned:
            self._warned = True
            self._client.session.warn(
                "no-lease",
                f"it has no lease on data ({trouble}). It chooses unread samples itself until it gets one, and other "
                "learners may choose some of the same",
            )


class SampleLease(Lease):
    """Leases samples without waiting. A step has `step` of `tokens` each, and workers prefetch `ahead` steps."""

    def __init__(self, client: LeaseClient, read: Spans, step: int, ahead: int = 0, tokens: float = 0.0) -> None:
        super().__init__(client, read)
        self._step, self._ahead, self.tokens = step, ahead, tokens

    def begin(self) -> None:
        self._ask(self._wanted())
        self._client.wait(FIRST_LEASE_S)

    def draw(self) -> Spans:
        """Returns the samples of the next few whole steps."""
        self._take_reply()
        self._due_at = 0.0
        steps = min(self._steps() // _PORTIONS, _MOST_STEPS_PER_PORTION, len(self._stock) // self._step)
        return self._draw(max(1, steps) * self._step)

    def _steps(self) -> int:
        if not self.connected:
            return _PORTIONS
        steps = int(self._client.dataset["samples"] * _LEASED_FRACTION / (self.connected * self._step))
        return max(_PORTIONS, min(_MOST_STEPS, steps))

    def _wanted(self) -> int:
        """Returns how many to ask for. A stock of the next epoch does not count, as this one may get some back."""
        size = self._client.dataset["samples"]
        later = self._stock - Spans.below(((self._taken | self._stock).first_missing() // size + 1) * size)
        return max(0, (self._steps() + self._ahead) * self._step - len(self._stock - later))

    def _request(self, held: Spans, want: int) -> dict[str, Any]:
        return super()._request(held, want) | {"tokens": self.tokens}


class SequenceLease(SampleLease):
    """Leases a sequence, and goes back only for its own dropped work. It is short, since others pass its rest."""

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

    def _draw(self, count: int) -> Spans:
        self._stock -= Spans.below(self._floor) - self._given_back
        portion = super()._draw(count)
        self._floor, self._given_back = max(self._floor, portion.edges[-1]), self._given_back - portion
        return portion

    def _spare(self, count: int, taken: Spans, learner_id: str) -> Spans:
        return spare_ahead(count, taken, self._floor, learner_id, self._others)


class FileLease(Lease):
    """Leases files. It asks for a file only when one has ended, because a file in stock could outlast its epoch at a
    slow learner. That takes a round trip. It does not wait for a syncer that is away or has left a request
    unanswered."""

    def __init__(self, client: LeaseClient, read: Spans) -> None:
        super().__init__(client, read)
        self._begun: dict[int, Cursor] = {}

    def rewind_if_due(self) -> bool:
        """Gives up all files if work on them was dropped. They come back with the cursors of the merged work."""
        if is_due := self._client.journal.must_rewind:
            self._client.journal.restart()
            self.read, self._drawn, self._stock, self._begun = self._merged, Spans(), Spans(), {}
        return is_due

    def earlier_cursors(self, name: str) -> list[Cursor]:
        """Returns how far the run has read the named file in streams that had other files."""
        reply = self._client.recall(name) if name and self._client.is_ready() else None
        return [Cursor(*cursor) for cursor in reply.marks] if reply else []

    def pass_over(self, cursor: Cursor) -> None:
        """Counts a drawn file as read."""
        self._client.journal.add(0, file := Spans([cursor.at, cursor.at + 1]), [cursor])
        self._take_out(file)

    def holds(self, file: int) -> bool:
        return file in self._drawn and not self.refusal

    def draw(self, count: int) -> list[Cursor]:
        """Returns that many files, each with the place that its last reader has reported."""
        patience_s = _NEXT_FILE_S if self.connected else FIRST_LEASE_S
        self._client.wait(patience_s)
        self._take_reply()
        self._ask(max(0, count - len(self._stock)))
        self._client.wait(patience_s)
        self._take_reply()
        self._begun = {file: cursor for file, cursor in self._begun.items() if file not in self.read}
        files, self._stock = self._draw(count), Spans()
        return [self._begun.get(file, Cursor(file)) for file in files]

    def _take_grant(self, reply: _C.LeaseGrant) -> None:
        super()._take_grant(reply)
        self._begun = {file: cursor for file, cursor in self._begun.items() if file not in Spans(reply.granted)}
        self._begun |= {cursor[0]: Cursor(*cursor) for cursor in reply.marks}
        self._drawn -= Spans(reply.lost) | self.read
        self._stock -= Spans(reply.lost)
