"""The source for a leased stream that cannot be divided by file. Every rank reads all of it, and keeps its samples."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain, count, pairwise
from typing import Any

from diloco._base.errors import Advised, refused
from diloco._base.launch import this_launch
from diloco._learner.data import stream_traits as traits
from diloco._learner.data.cutter import Cutter
from diloco._learner.data.identity import has_one_order
from diloco._learner.data.journal import Cursor
from diloco._learner.data.lease import SampleLease, SequenceLease
from diloco._learner.data.lease_client import LeaseClient
from diloco._learner.data.leased_steps import LeasedSteps
from diloco._learner.data.source import FEWEST_LEASED_FILES, Data, DataRecord
from diloco._learner.data.spans import Spans
from diloco._learner.data.strand import collated
from diloco._learner.data.stream import Stream

_CHUNKS = Cutter(16, 0, 1, drop_last=False)
_REACH_STEPS = 256  # A learner that starts reads at most this many steps of each other one to find unread samples.


class _Reader:
    """Reads the stream epoch after epoch. To go back, it starts again at one of its earlier cursors."""

    def __init__(self, data: Data) -> None:
        workers = min(1, data.options.get("num_workers", 0))
        options = data.options | {"collate_fn": list, "num_workers": workers, "pin_memory": False}
        dataset = traits.with_exact_state(data.dataset)
        self.stream = Stream(dataset, (0, 1), False, options, data.seed)
        self._exact = not traits.has_unsaved_buffer(dataset)  # Otherwise a state leads to other samples.
        self._chunk: list[Any] = []
        self.cursor = Cursor()  # at the start of the chunk
        self._earlier: list[Cursor] = []  # The older they are, the further apart.

    def go_to(self, cursor: Cursor) -> None:
        self._chunk, self.cursor = [], cursor if cursor.state else Cursor()
        if cursor.state:
            self.stream.load_text(cursor.state)
        else:
            self.stream.skip_to(0, 0)

    def sample(self, position: int) -> Any:
        if position < self.cursor.taken:
            self._earlier = [cursor for cursor in self._earlier if cursor.taken <= position]
            self.go_to(self._earlier[-1] if self._earlier else Cursor())
        while position >= (end := self.cursor.taken + len(self._chunk)):
            cursor = Cursor(0, self.stream.position.epoch, end, self.stream.as_text(with_states=self._exact))
            self._chunk, self.cursor = next(self.stream.rest_of_epoch(_CHUNKS)), cursor
            self._remember(cursor)
        return self._chunk[position - self.cursor.taken]

    def _remember(self, cursor: Cursor) -> None:
        """Keeps one or two cursors for each doubling of their distance."""
        kept = [cursor]
        for older, one in reversed(list(pairwise(self._earlier))):
            if kept[-1].taken - older.taken > cursor.taken - kept[-1].taken:
                kept.append(one)
        self._earlier = self._earlier[:1] + kept[::-1]


class LeasedSequence(LeasedSteps):
    def __init__(self, data: Data) -> None:
        super().__init__(data)
        self._reader, self._reported, self._warned = _Reader(data), Cursor(), False

    def order(self) -> dict[str, Any]:
        return {"share": "lease", "samples": None, "files": 0}

    def _describe(self) -> dict[str, Any]:
        self._reader.stream.rewind()
        return super()._describe()

    def _position(self, *, before_last: bool) -> dict[str, Any]:
        cursor = self._reader.cursor
        return super()._position(before_last=before_last) | {"cursor": cursor.taken, "state": cursor.state}

    def _load(self, saved: Mapping[str, Any]) -> None:
        super()._load(saved)
        self._reader.go_to(Cursor(taken=saved.get("cursor", 0), state=saved.get("state", "")))

    def _read_in_shares(self, record: DataRecord) -> Spans:
        if traits.files_of(self._data.dataset) > 1 or any(cursor.epoch for cursor in record.cursors):
            return super()._read_in_shares(record)
        return Spans.below(record.read_in_shares(0))

    def _new_lease(self, client: LeaseClient, record: DataRecord, cutter: Cutter) -> SampleLease:
        self._expect_record(record)
        if self._due_warning and record.other_data and traits.files_of(self._data.dataset) > 1:
            code, text = self._due_warning
            limit = (
                f"Only a stream that is leased by file, which needs {FEWEST_LEASED_FILES}, skips files that were read"
            )
            self._due_warning = code, f"{text}. {limit}"
        return SequenceLease(client, self._read, cutter.step)

    def _begin(self, record: DataRecord, cutter: Cutter) -> None:
        """Begins at the earliest cursor that is within reach. Nobody will go back to what lies before that."""
        self._refuse_random_order(cutter)
        cursors = [self._reader.cursor, *(cursor for cursor in record.cursors if cursor.at == 0)]
        front = max(cursor.taken for cursor in cursors) - _REACH_STEPS * cutter.step * len(cursors)
        first = max(front, (record.read | self._read).first_missing())
        stated = sorted((cursor for cursor in cursors if cursor.state), key=lambda cursor: cursor.taken)
        near = [cursor for cursor in stated if front <= cursor.taken <= first]
        later = [cursor for cursor in stated if cursor.taken > first and front > 0]
        start = next(
            chain(reversed(near), later, (cursor for cursor in reversed(stated) if cursor.taken <= first)), Cursor()
        )
        if start != self._reader.cursor:
            self._reader.go_to(start)
        if self._lease is not None:
            self._lease.claim(Spans.below(max(first, start.taken)) - record.read)
        super()._begin(record, cutter)

    def _refuse_random_order(self, cutter: Cutter) -> None:
        data, launch = self._data, this_launch()
        is_only_reader = launch.is_launched and not launch.site and launch.learners * cutter.ranks == 1
        if is_only_reader or data.identity is not None:
            return
        if not self._session.ranks.of_leader(
            lambda: has_one_order(data.dataset, self.described["digests"], data.options)
        ):
            text = Advised(
                "expected a stream with one order in all learners, and it gave other samples at a second try, so some "
                "would be trained twice and others never. Give its shuffle a seed, or let it draw from the global "
                "generators, as in `random.shuffle(files)` in place of `random.Random().shuffle(files)`",
                ". If it makes new random samples, or changes all their fields at random, pass identity=",
            )
            raise refused("refused-data", text)

    def _epoch_of(self, at: int) -> int:
        self._reader.sample(self._step_at(at).edges[0])
        return self._reader.cursor.epoch

    def _loaded(self, steps: Iterator[list[int]]) -> Iterator[Any]:
        return (collated(list(map(self._reader.sample, step)), self._data.options) for step in steps)

    def _preview(self, cutter: Cutter) -> Iterator[tuple[int, Any]]:
        size = cutter.batch_size
        steps = (list(range(at, at + size)) for at in count(self._reader.cursor.taken, size))
        return ((size, batch) for batch in self._loaded(steps))

    def _new_cursors(self) -> list[Cursor]:
        told, self._reported = self._reported, self._reader.cursor
        return [] if told == self._reported else [self._reported]

    def _trained(self) -> None:
        if self._lease is not None and self._lease.connected > 1 and not self._warned:
            self._warned = True
            self._session.warn(
                "slow-reading",
                "each rank reads as much of this stream as the whole run trains on. A stream of at least "
                f"{FEWEST_LEASED_FILES} similar files without skip() and take() is leased by file",
            )
        super()._trained()
