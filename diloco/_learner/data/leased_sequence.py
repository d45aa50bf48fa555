"""The source for a leased stream that cannot be divided by file. Every rank reads all of it, and keeps its samples."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain, count, pairwise
from typing import Any

from diloco._learner.data import stream_traits as traits
from diloco._learner.data.cutter import Cutter
from diloco._learner.data.journal import Mark
from diloco._learner.data.lease import SampleLease, SequenceLease
from diloco._learner.data.lease_line import LeaseLine
from diloco._learner.data.leased_steps import LeasedSteps
from diloco._learner.data.source import FEWEST_LEASED_FILES, Data, Record
from diloco._learner.data.spans import Spans
from diloco._learner.data.strand import collated
from diloco._learner.data.stream import Stream

_CHUNKS = Cutter(16, 0, 1, drop_last=False)
_REACH_STEPS = 256  # A learner that starts reads at most this many steps of each other one to find unread samples.


class _Cursor:
    """Reads the stream epoch after epoch. To go back, it starts again at one of its earlier marks."""

    def __init__(self, data: Data) -> None:
        workers = min(1, data.options.get("num_workers", 0))
        options = data.options | {"collate_fn": list, "num_workers": workers, "pin_memory": False}
        self.stream = Stream(data.dataset, (0, 1), False, options)
        self._exact = not traits.has_unsaved_buffer(data.dataset)  # Otherwise a state leads to other samples.
        self._chunk: list[Any] = []
        self.mark = Mark()  # at the start of the chunk
        self._earlier: list[Mark] = []  # The older they are, the further apart.

    def go_to(self, mark: Mark) -> None:
        self._chunk, self.mark = [], mark if mark.state else Mark()
        if mark.state:
            self.stream.load_text(mark.state)
        else:
            self.stream.skip_to(0, 0)

    def sample(self, position: int) -> Any:
        if position < self.mark.taken:
            self._earlier = [mark for mark in self._earlier if mark.taken <= position]
            self.go_to(self._earlier[-1] if self._earlier else Mark())
        while position >= (end := self.mark.taken + len(self._chunk)):
            mark = Mark(0, self.stream.position.epoch, end, self.stream.as_text(with_states=self._exact))
            self._chunk, self.mark = next(self.stream.rest_of_epoch(_CHUNKS)), mark
            self._remember(mark)
        return self._chunk[position - self.mark.taken]

    def _remember(self, mark: Mark) -> None:
        """Keeps one or two marks for each doubling of their distance."""
        kept = [mark]
        for older, one in reversed(list(pairwise(self._earlier))):
            if kept[-1].taken - older.taken > mark.taken - kept[-1].taken:
                kept.append(one)
        self._earlier = self._earlier[:1] + kept[::-1]


class LeasedSequence(LeasedSteps):
    def __init__(self, data: Data) -> None:
        super().__init__(data)
        self._cursor, self._told, self._warned = _Cursor(data), Mark(), False

    def order(self) -> dict[str, Any]:
        return {"share": "lease", "samples": None, "files": 0}

    def _describe(self) -> dict[str, Any]:
        self._cursor.stream.rewind()
        return super()._describe()

    def _position(self, *, before_last: bool) -> dict[str, Any]:
        mark = self._cursor.mark
        return super()._position(before_last=before_last) | {"cursor": mark.taken, "state": mark.state}

    def _load(self, saved: Mapping[str, Any]) -> None:
        super()._load(saved)
        self._cursor.go_to(Mark(taken=saved.get("cursor", 0), state=saved.get("state", "")))

    def _read_in_shares(self, record: Record) -> Spans:
        if traits.files_of(self._data.dataset) > 1 or any(mark.epoch for mark in record.marks):
            return super()._read_in_shares(record)
        return Spans.below(record.read_in_shares(0))

    def _new_lease(self, line: LeaseLine, record: Record, cutter: Cutter) -> SampleLease:
        self._expect_record(record)
        return SequenceLease(line, self._read, cutter.step)

    def _begin(self, record: Record, cutter: Cutter) -> None:
        """It begins at the earliest mark that is within reach. Nobody will go back to what lies before that."""
        marks = [self._cursor.mark, *(mark for mark in record.marks if mark.at == 0)]
        front = max(mark.taken for mark in marks) - _REACH_STEPS * cutter.step * len(marks)
        first = max(front, (record.read | self._read).first_missing())
        stated = sorted((mark for mark in marks if mark.state), key=lambda mark: mark.taken)
        near = [mark for mark in stated if front <= mark.taken <= first]
        later = [mark for mark in stated if mark.taken > first and front > 0]
        start = next(chain(reversed(near), later, (mark for mark in reversed(stated) if mark.taken <= first)), Mark())
        if start != self._cursor.mark:
            self._cursor.go_to(start)
        if self._lease is not None:
            self._lease.claim(Spans.below(max(first, start.taken)) - record.read)
        super()._begin(record, cutter)

    def _epoch_of(self, at: int) -> int:
        self._cursor.sample(self._step_at(at).edges[0])
        return self._cursor.mark.epoch

    def _loaded(self, steps: Iterator[list[int]]) -> Iterator[Any]:
        return (collated(list(map(self._cursor.sample, step)), self._data.options) for step in steps)

    def _preview(self, cutter: Cutter) -> Iterator[tuple[int, Any]]:
        size = cutter.batch_size
        steps = (list(range(at, at + size)) for at in count(self._cursor.mark.taken, size))
        return ((size, batch) for batch in self._loaded(steps))

    def _new_marks(self) -> list[Mark]:
        told, self._told = self._told, self._cursor.mark
        return [] if told == self._told else [self._told]

    def _trained(self) -> None:
        if self._lease is not None and self._lease.connected > 1 and not self._warned:
            self._warned = True
            self._session.warn(
                "slow-reading",
                "each rank reads as much of this stream as the whole run trains on. A stream of at least "
                f"{FEWEST_LEASED_FILES} files without skip() and take() is leased by file",
            )
        super()._trained()
