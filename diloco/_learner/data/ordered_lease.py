"""A short lease, with which all learners together go through the positions nearly in their order."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from typing import Any

from diloco._learner.data.lease import FIRST_LEASE_S, SampleLease
from diloco._learner.data.lease_client import LeaseClient
from diloco._learner.data.spans import Spans
from diloco._model.native import _C

NO_END = 1 << 59
_LEAST_STOCK, _MOST_STOCK = 2, 256  # batches
_ROUND_TRIPS = 3  # The stock lasts for so many.
_PORTIONS_PER_SYNC = 8  # With more, the run's record of unmerged positions would fall into too many pieces.
_PATIENCE_S = 2.0


@dataclass
class Extent:
    """Which positions a loop takes. It is the same on all ranks, and may change while the loop runs.

    Attributes:
        end: The position after the loop's last one.
        until: This learner takes only lower positions. It lies before `end` if the last step is left to another.
        unit: The batches of one optimizer step, which stay together.
        phase: In each epoch, the first unit begins after so many batches.
    """

    end: int = NO_END
    until: int = NO_END
    unit: int = 1
    phase: int = 0


class OrderedLease(SampleLease):
    """Holds just enough batches to outlast a few round trips, so all learners train on neighbouring positions."""

    def __init__(self, client: LeaseClient, read: Spans, step: int, ahead: int, tokens: float, extent: Extent) -> None:
        super().__init__(client, read, step, ahead, tokens)
        self._extent, self._size = extent, int(client.dataset["samples"])
        self._decree, self._version_of_run = (0, ""), 0  # of what a script has decided for all learners
        self._next = 0  # the position after the last batch that was drawn
        self._batch_s, self._stepped_at = math.inf, -math.inf
        self.has_left = False

    @property
    def merged_to(self) -> int:
        """All positions below this one are in the global weights."""
        return self._merged.first_missing()

    def begin(self) -> None:
        self._ask((_LEAST_STOCK * self._extent.unit + self._ahead) * self._step)
        self._client.wait(FIRST_LEASE_S)

    def draw(self) -> Spans:
        """Returns the positions of one batch, or none if the run has no more for this learner."""
        self._take_reply()
        if not self._stock and self._has_free():
            self.refresh(self._ahead)
        if not self._stock and self._has_free():
            self._stock = self._own_turn()
            self._warn_of_trouble()
        if not self._stock:
            return Spans()
        is_within_unit = self._end_of_unit(self._next) > self._next and self._next in self._stock
        first = self._next if is_within_unit else self._stock.edges[0]
        batch = self._stock.between(first, (first // self._size + 1) * self._size).lowest(self._step)
        self._stock, self._drawn, self._next = self._stock - batch, self._drawn | batch, batch.edges[-1]
        return batch

    def refresh(self, more: int = 0) -> None:
        """Asks for batches and waits for the reply, but not for a syncer that is away or has fallen silent."""
        for _ in range(2):  # The first reply may be to an earlier request.
            self._ask(self._wanted() + more * self._step)
            self._client.wait(max(_PATIENCE_S, _ROUND_TRIPS * self._client.round_trip_s))
            self._take_reply()
            if self._stock:
                return

    def give_back(self) -> None:
        """Leaves the stock to the others, which would otherwise be far ahead when this learner trains on it."""
        self._client.wait(_PATIENCE_S)
        self._take_reply()
        if self._client.is_ready():
            begun = self._stock.between(self._next, self._end_of_unit(self._next))
            self._taken, self._stock = self._taken - (self._stock - begun), begun
            self._ask(0)

    def leave(self) -> None:
        """Takes no further batch, and holds all positions after the end, so that the others make only earlier ones."""
        self.has_left, self._stock, self._drawn = True, Spans(), Spans([self._extent.end, NO_END])

    def announce(self, decree: tuple[int, str]) -> tuple[int, str]:
        """Sends a decree if it is newer than the run's, and returns the one that counts."""
        self._take_reply()
        if decree[0] > self._decree[0]:
            self._decree = decree
            self._ask(self._wanted())
        return self._decree

    def note_unused(self, positions: Spans) -> None:
        """Records batches that no optimizer step will follow, so that nobody waits for their merge."""
        self._client.journal.add(0, positions)
        self._take_out(positions)

    def renew(self) -> None:
        now, before = time.monotonic(), self._stepped_at
        self._stepped_at, self._batch_s = now, min(2 * self._batch_s, (now - before) / self._extent.unit)
        self._take_reply()
        if self._wanted() or self._decree[0] > self._version_of_run:
            self._due_at = 0.0
        super().renew()

    def _steps(self) -> int:
        lasting = math.ceil(_ROUND_TRIPS * self._client.round_trip_s / self._batch_s)
        return max(_LEAST_STOCK * self._extent.unit, min(_MOST_STOCK, lasting))

    def _wanted(self) -> int:
        if self.has_left or (lacking := self._steps() * self._step - len(self._stock)) <= 0:
            return 0
        return lacking + max(0, self._sync_every // _PORTIONS_PER_SYNC - 1) * self._extent.unit * self._step

    def _request(self, held: Spans, want: int) -> dict[str, Any]:
        extent, (version, text) = self._extent, self._decree
        return super()._request(held, want) | {
            "unit": extent.unit * self._step,
            "phase": extent.phase * self._step,
            "until": extent.until,
            "decree_version": version,
            "decree": text if version > self._version_of_run else "",
        }

    def _take_reply(self) -> None:
        super()._take_reply()
        self._stock = self._stock.between(0, 0 if self.has_left else self._extent.until)

    def _take_grant(self, reply: _C.LeaseGrant) -> None:
        super()._take_grant(reply)
        self._version_of_run, text = reply.decree
        if text and self._version_of_run >= self._decree[0]:
            self._decree = reply.decree

    def _has_free(self) -> bool:
        return not self.has_left and (self._taken | self.read | self._drawn).first_missing() < self._extent.until

    def _end_of_unit(self, position: int) -> int:
        """Returns the position itself if a unit ends there, and otherwise the next one where that is so."""
        place, extent = position % self._size, self._extent
        rest = (extent.phase * self._step - place) % (extent.unit * self._step)
        return position + min(rest, -place % self._size)

    def _own_turn(self) -> Spans:
        """Returns a unit without a lease. The learners take turns with those that nobody is known to hold."""
        turns, unit = sorted(self._others | {own := self._client.session.learner_id}), self._extent.unit * self._step
        taken = self._taken | self.read | self._drawn
        # The others may have been granted positions since the last reply to this learner.
        known = max(self._taken.edges[-1:], default=taken.first_missing())
        begin = max(self._next, known + len(self._others) * 2 * (self._steps() * self._step + self._wanted()))
        begin = self._end_of_unit(begin) if self._others else taken.first_missing()
        while begin < self._extent.until:
            end = min(self._end_of_unit(begin + 1), self._extent.until)
            if turns[begin // unit % len(turns)] == own and (free := taken.missing(begin, end)):
                return free
            begin = end
        return Spans()
