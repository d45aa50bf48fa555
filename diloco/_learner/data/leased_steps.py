"""Turns a lease of samples into steps, which are the same on all ranks of the learner."""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import count
from typing import Any

from diloco._learner.data.cutter import Cutter
from diloco._learner.data.journal import Cursor
from diloco._learner.data.lease import SampleLease
from diloco._learner.data.lease_client import LeaseClient
from diloco._learner.data.leased import Leased
from diloco._learner.data.source import Data, DataRecord
from diloco._learner.data.spans import Spans


class LeasedSteps(Leased[SampleLease]):
    def __init__(self, data: Data) -> None:
        super().__init__(data)
        self._last = Spans()  # The loop has received these, and the run is told once a step or a batch has followed.
        self._drawn: deque[Spans] = deque()  # These steps have not reached the training loop.
        self._delivered = self._step = 0

    @abstractmethod
    def _epoch_of(self, at: int) -> int:
        """Returns the epoch of the coming step with that index."""

    @abstractmethod
    def _loaded(self, steps: Iterator[list[int]]) -> Iterator[Any]:
        """Returns the batches at these positions. It may run ahead by _prefetched_steps()."""

    def _prefetched_steps(self) -> int:
        return 0

    def _new_cursors(self) -> list[Cursor]:
        return []

    def _position(self, *, before_last: bool) -> dict[str, Any]:
        read = self._read - self._last if before_last else self._read | self._last
        return {"epoch": self._epoch, "read": read.edges}

    def _load(self, saved: Mapping[str, Any]) -> None:
        super()._load(saved)
        self._last = Spans()
        self._drawn.clear()

    def _new_lease(self, client: LeaseClient, record: DataRecord, cutter: Cutter) -> SampleLease:
        tokens = self._tokens_of_a_sample(cutter) if record.knows_no_data or not callable(self._tokens) else 0.0
        if record.knows_no_data and not tokens:
            self._lacks_record()
        return SampleLease(client, self._read, cutter.step, self._prefetched_steps(), tokens)

    def _begin(self, record: DataRecord, cutter: Cutter) -> None:
        self._step, self._last = cutter.step, Spans()
        self._drawn.clear()
        if self._lease is not None:
            self._lease.begin()
        self._epoch = max(self._epoch, self._epoch_of(0))

    def _rest_of_epoch(self, cutter: Cutter) -> Iterator[Any]:
        self._epoch = max(self._epoch, self._epoch_of(0))
        for batch in self._loaded(self._steps(cutter)):
            if self._untrained:
                self._trained()
            self._last = self._drawn.popleft()
            self._delivered += 1
            yield batch
        self._epoch = max(self._epoch, self._epoch_of(0))

    def _steps(self, cutter: Cutter) -> Iterator[list[int]]:
        for number in count(self._delivered):
            if self._epoch_of(at := number - self._delivered) > self._epoch:
                return
            yield list(self._step_at(at))[cutter.rank :: cutter.ranks]

    def _trained(self) -> None:
        self._read |= self._last
        if self._lease is not None:
            self._lease.note_trained(self._last, self._new_cursors())
            self._lease.renew()

    def _step_at(self, at: int) -> Spans:
        while at >= len(self._drawn):
            portion = Spans(self._from_lease(lambda lease: lease.draw().edges))
            while step := portion.lowest(self._step):
                self._drawn.append(step)
                portion -= step
        return self._drawn[at]
