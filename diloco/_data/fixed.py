"""A fixed share. Its learner reports the position after every step, and the run stores it with the weights."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Hashable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from diloco._data import unattached
from diloco._data.cutter import Cutter, Position
from diloco._data.lease_line import LeaseLine, Mark
from diloco._data.source import LAG_BATCHES, Data, Kind, Record, Source
from diloco.recovery.trained import tokens_of_earlier_lives, tokens_of_this_life

_STATE_EVERY = 8  # steps


class FixedShare(Source):
    def __init__(self, data: Data, share: tuple[int, int]) -> None:
        super().__init__(data)
        self._share, self._number = share, share[1] << 32 | share[0]
        self._line: LeaseLine | None = None
        self._of_run: Mark | None = None  # until the first step
        self._mark: Mark | None = None  # as of the last step
        self._state_due_in = 0

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_line": None}

    @abstractmethod
    def _point(self) -> Position: ...

    @abstractmethod
    def _go_to(self, mark: Mark) -> None: ...

    @abstractmethod
    def _start_after(self, samples: int, cutter: Cutter) -> None: ...

    def _state_text(self) -> str:
        return ""

    def _part_of(self, record: Record) -> int:
        """This share's part of what the run has read under another division, or 0."""
        return 0

    @property
    def epoch(self) -> int:
        return self._point()[0]

    def batches(self, cutter: Cutter) -> Iterator[Any]:
        for batch in super().batches(cutter):
            if not (self.moved or self.attached):
                unattached.note_start()
            yield batch

    def load(self, saved: Mapping[str, Any]) -> None:
        super().load(saved)
        self._catch_up()

    def close(self) -> None:
        if self._line is not None:
            self._line.close({"marks": [self._mark]} if self._mark else None)
        self._line = self._mark = self._of_run = None
        super().close()

    def _describe(self) -> dict[str, Any]:
        return super()._describe() | {"share": self._number}

    def _go_to_start(self) -> None:
        self._go_to(Mark())

    def _slot(self) -> Hashable:
        return id(self)

    def _continue(self, line: LeaseLine | None, record: Record, cutter: Cutter, kept: Mapping[str, Any]) -> None:
        learner, self._line = self._learner, line
        if self._share[1] == 1:  # Other learners may have their own pass through a dataset that looks the same.
            own = [mark for mark in record.marks if mark.at != self._number or mark.learner == learner.learner_id]
            record = record._replace(marks=own)
        self._of_run = mark = next((mark for mark in record.marks if mark.at == self._number), None)
        self._take_if_near(kept, cutter)
        self._catch_up()
        if part := self._part_of(record):
            if part > self.samples_read(cutter) and (record.read or not mark):
                self._start_after(part, cutter)
        elif record.other_data:
            return  # The learner's tokens say nothing about this dataset.
        elif mark:
            self._refine_by_tokens(cutter)
        else:
            self._continue_by_tokens(cutter, answered=record.answered)

    def _take_if_near(self, kept: Mapping[str, Any], cutter: Cutter) -> None:
        """A kept position may add the last few batches, of which the run has not heard."""
        mark, before, saved = self._of_run, self._point(), self.state()
        with suppress(ValueError, LookupError):
            super().load(kept)
            is_far = mark and self._point() > (mark.epoch, mark.taken + LAG_BATCHES * cutter.step)
            if is_far or self._point() < before:
                self._load(saved)

    def _refine_by_tokens(self, cutter: Cutter) -> None:
        """A mark may lag by a step, so tokens that nearly agree with it are more exact."""
        if self._data.kind is Kind.INDEXED and self._tokens and not callable(self._tokens):
            samples = self._learner.of_leader(lambda: self._samples_trained(cutter))
            if samples and abs(samples - self.samples_read(cutter)) <= 2 * LAG_BATCHES * cutter.step:
                self._start_after(samples, cutter)

    def _catch_up(self) -> None:
        """The run has trained on what lies between a checkpoint and its own mark."""
        if (mark := self._of_run) and self._point() < (mark.epoch, mark.taken):
            self._go_to(mark)

    def _continue_by_tokens(self, cutter: Cutter, *, answered: bool) -> None:
        if not (self._tokens or answered or self.moved):
            self._begins_again("the syncer does not answer")
        elif not self._tokens:
            self._lacks_record()
        elif samples := self._learner.of_leader(lambda: self._samples_trained(cutter)):
            self._start_after(samples, cutter)

    def _samples_trained(self, cutter: Cutter) -> int:
        learner = self._learner
        try:
            learner.trained_before = tokens_of_earlier_lives(learner)
        except ConnectionError as error:
            learner.warn(
                "data-position",
                f"cannot ask the syncer how much this learner has trained ({error}); if it was restarted, it repeats "
                "its share of the data",
            )
            return 0
        trained = learner.trained_before + tokens_of_this_life(learner)
        return round(trained / self._tokens_of_a_sample(cutter)) if trained else 0

    def _trained(self) -> None:
        self._of_run, readers = None, self._learner.readers
        for slot, other in list(readers.items()):  # A script may make a new loader for each epoch.
            if other is not self and isinstance(other, FixedShare) and other.described == self.described:
                readers.pop(slot).close()
        if (line := self._line) is None:
            return
        (epoch, taken), last = self._point(), self._mark
        self._state_due_in = self._state_due_in - 1 if last and last.epoch == epoch else 0
        self._mark = Mark(self._number, epoch, taken, self._state_text())
        if (reply := line.reply()) and reply.learners:
            self._learner.warn(
                "shares-overlap",
                f"its share {self._share} overlaps that of '{reply.learners[0]}'. Give all learners one count and each "
                'its own index, or share="lease"',
            )
        if line.is_ready(self._learner):
            line.ask({"marks": [self._mark if self._state_due_in <= 0 else self._mark._replace(state="")]})
            self._state_due_in = _STATE_EVERY if self._state_due_in <= 0 else self._state_due_in
