"""A fixed share. Its learner reports the position after every step, and the run stores that of the merged steps."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Hashable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import torch

from diloco._base.config import launched
from diloco._base.errors import Advised, refused_script
from diloco._learner.data import unattached
from diloco._learner.data.cutter import Cutter, Position
from diloco._learner.data.journal import Cursor
from diloco._learner.data.lease_client import LeaseClient
from diloco._learner.data.share_reports import ShareReports, cursor_of_share
from diloco._learner.data.source import Data, DataRecord, Source
from diloco._learner.parts.trained import earlier_tokens, tokens_of_incarnation

_AGREE_EVERY = 16  # steps, after which the ranks of an island hear whether they must go back
_NOT_REPEATED = Advised(
    "updates were lost, and their samples wait for the next epoch, because the script relies on len(loader)",
    '. With a token budget or share="lease" they are read again',
)


class FixedShare(Source):
    def __init__(self, data: Data, share: tuple[int, int]) -> None:
        super().__init__(data)
        self._share, self._number = share, share[1] << 32 | share[0]
        self._reports: ShareReports | None = None
        self._of_run: Cursor | None = None  # until the first step
        self._start: Cursor | None = None  # where the loader was put, until the next step
        self._target: Cursor | None = None  # where it goes before the next batch

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_reports": None}

    @abstractmethod
    def _point(self) -> Position: ...

    @abstractmethod
    def _go_to(self, cursor: Cursor) -> None: ...

    @abstractmethod
    def _start_after(self, samples: int, cutter: Cutter) -> None: ...

    def _state_text(self) -> str:
        return ""

    def _part_of(self, record: DataRecord) -> int:
        """Returns this share's part of what the run has read under another division, or 0."""
        return 0

    @property
    def epoch(self) -> int:
        return self._point()[0]

    def batches(self, cutter: Cutter) -> Iterator[Any]:
        """Yields the rest of the epoch. A loop that goes back for dropped work still ends with that epoch."""
        epoch, has_jumped = self.epoch, False
        while True:
            if target := self._target:
                self._target, self._untrained, has_jumped = None, False, True
                self._go_to(target)
            for batch in super().batches(cutter):
                if not (self.moved or self.attached) and torch.is_grad_enabled():
                    unattached.seen.started.add(id(self))
                yield batch
                if self._target:
                    break
            if not (self._target or (has_jumped and self.epoch <= epoch)):
                unattached.seen.started.discard(id(self))  # A whole pass before the first step is an evaluation.
                return

    def after_step(self) -> None:
        super().after_step()
        if not self.attached:  # Another loader has just taken its place.
            return
        session = self._session
        if session.ranks.island is None or session.progress.steps % _AGREE_EVERY == _AGREE_EVERY - 1:
            target = session.ranks.of_leader(self._take_target)
            self._target = Cursor(*target) if target else self._target

    def _take_target(self) -> Cursor | None:
        target = self._reports.take_target() if self._reports else None
        if target and target[1:3] < self._point() and self._has_counted_steps():
            self._session.warn("data-position", _NOT_REPEATED)
            return None
        return target

    def load(self, saved: Mapping[str, Any]) -> None:
        super().load(saved)
        self._catch_up()
        self._start, self._target = self._cursor(), None

    def close(self) -> None:
        if self._reports is not None:
            self._reports.close()
        self._reports = self._of_run = None
        super().close()

    def _cursor(self) -> Cursor:
        return Cursor(self._number, *self._point(), self._state_text())

    def _describe(self) -> dict[str, Any]:
        return super()._describe() | {"share": self._number}

    def _go_to_start(self) -> None:
        self._go_to(Cursor())

    def _slot(self) -> Hashable:
        return id(self)

    def _continue(
        self, client: LeaseClient | None, record: DataRecord, cutter: Cutter, kept: Mapping[str, Any]
    ) -> None:
        name = self._session.learner_id
        self._reports = ShareReports(client, name, knows_record=record.answered) if client else None
        self._of_run = cursor_of_share(record.cursors, self._number, name)
        self._take_if_ahead(kept)
        self._is_loaded = False
        self._go_to_record(record, cutter)
        self._start = self._cursor()

    def _go_to_record(self, record: DataRecord, cutter: Cutter) -> None:
        self._catch_up()
        if part := self._part_of(record):
            if part > self.samples_read(cutter) and (record.read or not self._of_run):
                self._start_after(part, cutter)
        elif not (self._of_run or record.other_data):  # Otherwise the learner's tokens add nothing about this dataset.
            self._continue_by_tokens(cutter, answered=record.answered)

    def _take_if_ahead(self, kept: Mapping[str, Any]) -> None:
        before, saved = self._point(), self.state()
        with suppress(ValueError, LookupError):
            super().load(kept)
            if self._point() < before:
                self._load(saved)
            elif self._of_run and self._point() > self._of_run[1:3] and not self._session.progress.crossed_tokens:
                self._due_warning = "data-position", _NOT_REPEATED

    def _catch_up(self) -> None:
        """Skips what the run has trained on between a checkpoint and its own cursor."""
        if (cursor := self._of_run) and self._point() < (cursor.epoch, cursor.taken):
            self._go_to(cursor)

    def _continue_by_tokens(self, cutter: Cutter, *, answered: bool) -> None:
        if not (self._tokens or answered or self.moved):
            self._begins_again("the syncer does not answer. It goes to the run's position when it hears of one")
        elif not self._tokens:
            self._lacks_record()
        elif samples := self._session.ranks.of_leader(lambda: self._samples_trained(cutter)):
            self._start_after(samples, cutter)

    def _samples_trained(self, cutter: Cutter) -> int:
        session = self._session
        try:
            session.progress.trained_before = earlier_tokens(session, only_counted=True)
        except ConnectionError as error:
            session.warn(
                "data-position",
                f"cannot ask the syncer how much this learner has trained ({error}); if it was restarted, it repeats "
                "its share of the data",
            )
            return 0
        trained = session.progress.trained_before + tokens_of_incarnation(session)
        return round(trained / self._tokens_of_a_sample(cutter)) if trained else 0

    def _trained(self) -> None:
        of_run, start, readers = self._of_run, self._start, self._session.readers.attached
        self._of_run = self._start = None
        for slot, other in list(readers.items()):  # A script may make a new loader for each epoch.
            if other is not self and isinstance(other, FixedShare) and other.described == self.described:
                readers.pop(slot).close()
        if (reports := self._reports) is None or self._target:
            return
        if start and not (of_run and of_run[:3] == start[:3]):
            reports.add(0, start)
        reports.add(reports.client.next_token(), self._cursor())
        for other_learner in reports.take_reply():
            text = Advised(
                f"expected a share of its own, but its share {self._share} overlaps that of '{other_learner}'. Give "
                "all learners one count and each its own index",
                ', or share="lease"',
            )
            if launched():
                raise refused_script(text.statement, "refused-batches")
            self._session.warn("shares-overlap", text)
        reports.ask()
