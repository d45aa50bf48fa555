"""The source for a loop that ends with its data. It cuts a map-style dataset into the batches of a plain loader."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import count, cycle, islice
from typing import Any

from diloco._learner.data.cutter import Cutter
from diloco._learner.data.indexed import IndexedLease
from diloco._learner.data.lease_client import LeaseClient
from diloco._learner.data.ordered_lease import Extent, OrderedLease
from diloco._learner.data.origin import STEP_NUMBERS
from diloco._learner.data.source import Data, DataRecord
from diloco._learner.data.spans import Spans


class OrderedSteps(IndexedLease):
    """Leases the positions within its `extent`. An epoch has a shorter last batch, unless that is dropped.

    All ranks call its methods together, except for those of `lease`.

    Attributes:
        is_new: Whether the run had no record of this dataset when the source was attached.
    """

    def __init__(self, data: Data) -> None:
        super().__init__(data)
        self.extent, self.is_new, self._drops_last = Extent(), False, False
        self._size = len(data.dataset)

    @property
    def lease(self) -> OrderedLease | None:
        """Only rank 0 has it, while the source is attached."""
        return self._lease if isinstance(self._lease, OrderedLease) else None

    def next_position(self) -> int | None:
        """Returns where the next batch begins, or None if the run has nothing for this learner at present."""
        return next(iter(self._step_at(0)), None)

    def skip_to(self, position: int) -> None:
        """Counts all lower positions as read. Call it before the first batch."""
        self._drawn.clear()
        if self.lease:
            self.lease.put_back()
            self.lease.claim(Spans.below(position) - self.lease.read)

    def leave(self, epochs: int | None) -> None:
        """Ends the loop of all learners after so many epochs, or else after this learner's last optimizer step."""
        edges = self._last.edges or (0,)
        end = edges[0 if self._untrained else -1] if epochs is None else epochs * self._size
        self.extent.end = self.extent.until = end
        self._drawn.clear()
        if self.lease:
            self.lease.leave()

    def leave_unstepped(self) -> None:
        """Counts the batches since the last optimizer step as read, as at the end of a loop that accumulates."""
        if self._untrained and self.lease:
            self.lease.note_unused(self._last.between(0, self.extent.end))
        self._untrained = False

    def _new_lease(self, client: LeaseClient, record: DataRecord, cutter: Cutter) -> OrderedLease:
        plain = super()._new_lease(client, record, cutter)
        return OrderedLease(client, self._read, cutter.step, self._prefetched_steps(), plain.tokens, self.extent)

    def _begin(self, record: DataRecord, cutter: Cutter) -> None:
        if not cutter.batches(self._size):
            raise cutter.no_batch(self._size)
        self.is_new, self._drops_last = record.is_empty, cutter.drop_last
        super()._begin(record, cutter)

    def _lacks_record(self) -> None:
        if self._size != STEP_NUMBERS:
            super()._lacks_record()

    def _continue(
        self, client: LeaseClient | None, record: DataRecord, cutter: Cutter, kept: Mapping[str, Any]
    ) -> None:
        if self._size == STEP_NUMBERS:  # The loader beside it tells of new data.
            self._due_warning = None
        super()._continue(client, record, cutter, kept)

    def _epoch_of(self, at: int) -> int:
        step = self._step_at(at)
        return step.edges[0] // self._size if step else -(-self.extent.end // self._size)

    def _rest_of_epoch(self, cutter: Cutter) -> Iterator[Any]:
        """Holds the batches of an optimizer step until that is made, because only then do they wait for a merge."""
        self._epoch = max(self._epoch, self._epoch_of(0))
        for batch in self._loaded(self._steps(cutter)):
            self._last = self._drawn.popleft() | (self._last if self._untrained else Spans())
            self._delivered += 1
            yield batch
        self._epoch = max(self._epoch, self._epoch_of(0))

    def _steps(self, cutter: Cutter) -> Iterator[list[int]]:
        # Learners with other batch sizes can leave any rest, and batch normalisation needs two samples.
        least = max(cutter.ranks, min(2 * cutter.ranks, self._size % cutter.step or cutter.step))
        for number in count(self._delivered):
            step = self._step_at(number - self._delivered)
            if not step or step.edges[0] // self._size > self._epoch:
                return
            yield list(islice(cycle(step), max(least, len(step))))[cutter.rank :: cutter.ranks]

    def _step_at(self, at: int) -> Spans:
        while at >= len(self._drawn):
            if not (step := Spans(self._from_lease(self._draw))):
                return step
            self._drawn.append(step)
        return self._drawn[at]

    def _draw(self, lease: Any) -> list[int]:
        while (step := lease.draw()) and self._drops_last and len(step) < self._step:
            lease.note_unused(step)
        return list(step.edges)
