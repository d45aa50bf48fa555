"""The samples that one learner holds. Its rank 0 renews them in the background, and never waits for a renewal."""

from __future__ import annotations

import time
from concurrent.futures import Future, wait
from typing import Any

from diloco._data.lease_line import LeaseLine
from diloco._data.spans import Spans
from diloco._data.spare import spare
from diloco._learner.context import LearnerContext
from diloco._native import _C

_PORTIONS = 4  # A lease lasts for at least this many renewals.
_MOST_STEPS = 256
_MOST_STEPS_PER_PORTION = 16  # A killed learner has not reported its last portion.
_LEASED_FRACTION = 0.01  # All leases together hold about this much of an epoch.
_REPORT_EVERY_S = 5.0
_FIRST_LEASE_S = 10.0
_MOST_READ_SPANS, _MOST_HELD_SPANS = 8192, 256  # These are the protocol's limits.


class Lease:
    """`dataset` has the fields that all requests share. A step takes `step` samples, and workers prefetch `ahead`."""

    def __init__(self, learner: LearnerContext, dataset: dict[str, Any], step: int, ahead: int, read: Spans) -> None:
        self.read = read  # The whole run has read these, as far as this learner knows.
        self.refusal = ""
        self._line, self._dataset, self._step, self._ahead = LeaseLine(learner), dataset, step, ahead
        self._own = Spans()  # This process has read these, and no reply has named them yet.
        self._stock = Spans()
        self._drawn = Spans()  # The loader has these, and the training loop does not yet.
        self._taken = Spans()  # These were read or leased at the last reply.
        self._others: frozenset[str] = frozenset()
        self._connected = 0
        self._reply: Future[_C.LeaseGrant] | None = None
        self._due_at = 0.0
        self._trouble, self._warned = "", False

    def begin(self, learner: LearnerContext) -> None:
        """Waits for the first lease, but only while the learner is connected."""
        self.renew(learner)
        deadline = time.monotonic() + _FIRST_LEASE_S
        while self._reply and not self._reply.done() and _is_connected(learner) and time.monotonic() < deadline:
            wait([self._reply], 0.1)
        self._take_reply(learner)

    def draw(self, learner: LearnerContext) -> Spans:
        """Returns the samples of the next few whole steps."""
        self._take_reply(learner)
        steps = min(self._steps() // _PORTIONS, _MOST_STEPS_PER_PORTION, len(self._stock) // self._step)
        count = max(1, steps) * self._step
        if (lacking := count - len(self._stock)) > 0:
            taken = self._taken | self.read | self._drawn | self._stock
            self._stock |= spare(lacking, taken, self._dataset["samples"], learner.learner_id, self._others)
            self._warn_of_trouble(learner)
        portion = self._stock.lowest(count)
        self._stock -= portion
        self._drawn |= portion
        self._due_at = 0.0
        return portion

    def mark_read(self, positions: Spans) -> None:
        self.read |= positions
        self._own |= positions - (positions - self._drawn)  # A loaded checkpoint has positions that were not drawn.
        self._drawn -= positions
        self._stock -= positions

    def put_back(self) -> None:
        """The loader has dropped what it had drawn."""
        self._stock, self._drawn = self._stock | self._drawn, Spans()

    def renew(self, learner: LearnerContext) -> None:
        """Takes a reply that has come, and sends the next request if one is due."""
        self._take_reply(learner)
        if self._reply is not None or self.refusal or time.monotonic() < self._due_at:
            return
        if not _is_connected(learner):
            self._trouble = "the syncer is away"
            return
        want = max(0, (self._steps() + self._ahead) * self._step - len(self._stock))
        self._reply = self._line.ask(self._request(self._stock | self._drawn, want))
        self._due_at = time.monotonic() + _REPORT_EVERY_S

    def close(self) -> None:
        """Returns what has not been read to the run."""
        self._line.close(self._request(Spans(), 0))

    def _steps(self) -> int:
        if not self._connected:
            return _PORTIONS
        steps = int(self._dataset["samples"] * _LEASED_FRACTION / (self._connected * self._step))
        return max(_PORTIONS, min(_MOST_STEPS, steps))

    def _request(self, held: Spans, want: int) -> dict[str, Any]:
        spans = {"read": self.read.edges[: 2 * _MOST_READ_SPANS], "held": held.edges[: 2 * _MOST_HELD_SPANS]}
        spans["own"] = self._own.edges[: 2 * _MOST_READ_SPANS]
        return self._dataset | spans | {"want": want, "connected": self._connected}

    def _take_reply(self, learner: LearnerContext) -> None:
        if self._reply is None or not self._reply.done():
            return
        arrived, self._reply = self._reply, None
        try:
            reply = arrived.result()
        except ConnectionError as error:
            self._trouble = str(error)
            return
        if reply.refusal:
            self.refusal = reply.refusal
            return
        self._trouble, self._warned = "", False
        if reply.overrules:
            self.read = self._own
            learner.warn(
                "data-position",
                "its position in the data is far ahead of the run's, as in a checkpoint from before the run went back. "
                "It continues from the run's position",
            )
        self.read |= Spans(reply.read)
        self._own -= Spans(reply.read)
        self._stock = (self._stock | Spans(reply.granted)) - self.read - self._drawn
        if not reply.waits:  # Otherwise the syncer has restarted, and has not heard from all learners yet.
            self._taken, self._others, self._connected = Spans(), frozenset(), 0
        self._taken |= Spans(reply.taken)
        self._others |= set(reply.learners) - {learner.learner_id}
        self._connected = max(self._connected, reply.connected)

    def _warn_of_trouble(self, learner: LearnerContext) -> None:
        if self._trouble and not self._warned:
            self._warned = True
            learner.warn(
                "no-lease",
                f"it has no lease on data ({self._trouble}). It chooses unread samples itself until it gets one, and "
                "other learners may choose some of the same",
            )


def _is_connected(learner: LearnerContext) -> bool:
    return bool(learner.native.stats()["state"] == "training")
