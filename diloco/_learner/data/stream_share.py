"""The source for a fixed share of an iterable dataset."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from diloco._learner.data.cutter import Cutter, Position
from diloco._learner.data.fixed import FixedShare
from diloco._learner.data.journal import Cursor
from diloco._learner.data.origin import is_first_dataset
from diloco._learner.data.source import Data, DataRecord
from diloco._learner.data.stream import Stream

_OTHER_SAMPLES = (
    "each learner has other files of this stream, and skips its part of the checkpoint's samples in those. So it "
    "repeats some that the script had read, and leaves out as many others"
)


class StreamShare(FixedShare):
    def __init__(self, data: Data, share: tuple[int, int], per_rank: bool) -> None:
        super().__init__(data, share)
        self._stream = Stream(data.dataset, share, per_rank, data.options, data.seed if share[1] > 1 else None)
        self._per_rank = per_rank

    @property
    def moved(self) -> bool:
        return self._stream.previous.moved

    def length(self, cutter: Cutter) -> int:
        if self._per_rank:
            raise TypeError("a loader with per_rank=True has no len(), because the other ranks' lengths are unknown")
        return cutter.batches(len(range(self._share[0], len(self._data.dataset), self._share[1])))

    def samples_read(self, cutter: Cutter) -> int:
        return self._stream.samples_read

    def order(self) -> dict[str, Any]:
        return {"share": list(self._share), "samples": None}

    def _describe(self) -> dict[str, Any]:
        self._stream.rewind()
        return super()._describe()

    def _position(self, *, before_last: bool) -> dict[str, Any]:
        return (self._stream.previous if before_last else self._stream.position).saved()

    def _load(self, saved: Mapping[str, Any]) -> None:
        self._stream.load(saved)

    def _point(self) -> Position:
        position = self._stream.position
        return position.epoch, position.taken + position.skip

    def _state_text(self) -> str:
        return self._stream.as_text()

    def _go_to(self, cursor: Cursor) -> None:
        if cursor.state:
            self._stream.load_text(cursor.state)
        self._stream.skip_to(cursor.epoch, cursor.taken)

    def _start_after(self, samples: int, cutter: Cutter) -> None:
        self._stream.start_after(samples, cutter)

    def _go_to_record(self, record: DataRecord, cutter: Cutter) -> None:
        super()._go_to_record(record, cutter)
        skipped, session = self.origin.samples if self.origin else 0, self._session
        is_at_start = not (self._of_run or record.other_data or any(self._point()))
        if skipped and is_at_start and session.ranks.of_leader(lambda: is_first_dataset(session, self.described)):
            index, count = self._share
            self._start_after(len(range(index, skipped, count)), cutter)
            if self._stream.position.by_file and count > 1 and not self._due_warning:
                self._due_warning = "data-position", _OTHER_SAMPLES

    def _rest_of_epoch(self, cutter: Cutter) -> Iterator[Any]:
        return self._stream.rest_of_epoch(cutter)

    def _preview(self, cutter: Cutter) -> Iterator[tuple[int, Any]]:
        return self._stream.preview(cutter)
