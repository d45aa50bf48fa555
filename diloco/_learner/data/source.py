"""What a ShareLoader needs from its source of samples, and how any source finds its place in a run."""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterator, Mapping
from dataclasses import dataclass
from enum import IntEnum
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

from torch.utils.data import IterableDataset

from diloco._base.errors import Advised
from diloco._C_light import DataOrigin
from diloco._learner.data import stream_traits as traits
from diloco._learner.data.cutter import Cutter
from diloco._learner.data.identity import digests_of
from diloco._learner.data.journal import Cursor
from diloco._learner.data.lease_client import LeaseClient
from diloco._learner.data.origin import origin_of_run
from diloco._learner.data.sampled import SampledBatches
from diloco._learner.data.spans import Spans
from diloco._learner.parts.session import Session

Tokens: TypeAlias = float | Callable[[Any], int]  # of a sample, or a function of a batch; 0 if they are unknown

FEWEST_LEASED_FILES = 16
_ENDLESS = 1 << 56
_MEASURED_BATCHES = 32


def has_oversized(sizes: list[int]) -> bool:
    """Returns whether a file is so large that the other readers would be far into the next epoch before it ends."""
    return max(sizes, default=0) * min(FEWEST_LEASED_FILES, len(sizes) // 2) > sum(sizes)


class Kind(IntEnum):
    """What a position counts, as `DatasetKind` of the protocol."""

    INDEXED = 0
    FILES = 1
    SEQUENCE = 2


@dataclass(frozen=True)
class Data:
    """The arguments of a ShareLoader that all sources need. `options` are those of the DataLoader."""

    dataset: Any
    name: str
    identity: str | None
    shuffle: bool
    seed: int
    options: dict[str, Any]
    files_end: bool = True

    @cached_property
    def kind(self) -> Kind:
        if not isinstance(self.dataset, IterableDataset):
            return Kind.INDEXED
        by_file = traits.divides_by_file(self.dataset) and traits.files_of(self.dataset) >= FEWEST_LEASED_FILES
        by_file = by_file and self.files_end and not has_oversized(traits.sizes_of_files(self.dataset))
        return Kind.FILES if by_file else Kind.SEQUENCE

    def described(self) -> dict[str, Any]:
        """Returns the fields that all requests about this dataset share."""
        if self.kind is Kind.INDEXED:
            size, order = len(self.dataset), f"seed {self.seed}" if self.shuffle else "shuffle=False"
        else:
            files = traits.files_of(self.dataset)
            size, order = files if self.kind is Kind.FILES else _ENDLESS, f"{files} files"
        digests = digests_of(self.dataset, self.identity, self.options)
        return {"name": self.name, "kind": int(self.kind), "samples": size, "order": order, "digests": digests}


class DataRecord(NamedTuple):
    """What is merged or under way of a dataset. `other_data` says that the learner has trained on another one."""

    read: Spans
    cursors: list[Cursor]
    other_data: bool
    is_empty: bool
    answered: bool

    @property
    def knows_no_data(self) -> bool:
        """Whether the run has nothing of this dataset, nor of another that the learner has read."""
        return self.is_empty and not self.other_data

    def read_in_shares(self, samples: int) -> int:
        """Returns how many samples of a map-style dataset fixed shares have read, under the count that came
        furthest."""
        sums: dict[int, int] = {}
        for cursor in self.cursors:
            count, index = divmod(cursor.at, 1 << 32)
            sums[count] = sums.get(count, 0) + cursor.epoch * len(range(index, samples, count or 1)) + cursor.taken
        return max(sums.values(), default=0)


class Source(ABC):
    """Gives a loader its batches. All ranks of an island attach it together, and only rank 0 talks to the syncer."""

    leases = False

    def __init__(self, data: Data) -> None:
        self._data = data
        self.reads_ahead = False  # whether the loop takes a batch before it trains on the one before
        self.has_told_length = False
        self.samples_given = 0
        self.origin: DataOrigin | None = None  # until it is attached that of the script, and then that of the run
        self.described: dict[str, Any] = {}
        self._session_ref: weakref.ref[Session] | None = None  # A learner that is dropped must close at once.
        self._tokens: Tokens = 0
        self._is_loaded = False  # whether the script has loaded the position since the last step
        self._takes_positions = True
        self._untrained = False  # whether no step has followed the last batch
        self._due_warning: tuple[str, str] | None = None  # a warning that is due once a step has trained on these data

    def __getstate__(self) -> dict[str, Any]:
        """Returns the state of a copy, which keeps the position and belongs to no learner."""
        return vars(self) | {"_session_ref": None, "_tokens": 0, "_takes_positions": True}

    @property
    @abstractmethod
    def epoch(self) -> int: ...

    @property
    @abstractmethod
    def moved(self) -> bool:
        """Whether anything but the first batch has been read, or a position has been set."""

    @abstractmethod
    def length(self, cutter: Cutter) -> int:
        """Returns the batches of an epoch. TypeError if that is unknown."""

    @abstractmethod
    def samples_read(self, cutter: Cutter) -> int: ...

    @abstractmethod
    def order(self) -> dict[str, Any]:
        """Returns what decides which sample is at a position."""

    @abstractmethod
    def _position(self, *, before_last: bool) -> dict[str, Any]: ...

    @abstractmethod
    def _load(self, saved: Mapping[str, Any]) -> None: ...

    @abstractmethod
    def _go_to_start(self) -> None: ...

    @abstractmethod
    def _rest_of_epoch(self, cutter: Cutter) -> Iterator[Any]: ...

    @abstractmethod
    def _preview(self, cutter: Cutter) -> Iterator[tuple[int, Any]]:
        """Returns the first batches and their sizes. They do not count as read, and no other rank takes part."""

    @abstractmethod
    def _slot(self) -> Hashable:
        """Returns the key under which this source replaces an earlier one of its learner."""

    @abstractmethod
    def _continue(
        self, client: LeaseClient | None, record: DataRecord, cutter: Cutter, kept: Mapping[str, Any]
    ) -> None:
        """Goes to the run's place. Only rank 0 has a `client`."""

    @abstractmethod
    def _trained(self) -> None:
        """Reports that a step has trained on all batches so far."""

    def _describe(self) -> dict[str, Any]:
        return self._data.described()

    @property
    def attached(self) -> bool:
        return self._session_ref is not None and (session := self._session_ref()) is not None and not session.closed

    @property
    def _session(self) -> Session:
        if self._session_ref is None or (session := self._session_ref()) is None:
            raise RuntimeError(
                Advised(
                    "this loader's learner is gone, or another loader has taken over its lease",
                    "; expected one loader for each name= of a learner",
                )
            )
        return session

    def batches(self, cutter: Cutter) -> Iterator[Any]:
        each = self._data.dataset.largest if isinstance(self._data.dataset, SampledBatches) else 1
        for batch in self._rest_of_epoch(cutter):
            self._untrained = True
            self.samples_given += cutter.step * each
            yield batch
            if self.reads_ahead:
                self._confirm()

    def state(self, *, before_last: bool = False) -> dict[str, Any]:
        return self.order() | self._position(before_last=before_last)

    def trained_state(self) -> dict[str, Any]:
        return self.state(before_last=self._untrained and bool(self.described))

    def load(self, saved: Mapping[str, Any]) -> None:
        for name, ours in self.order().items():
            if saved.get(name) != ours:
                raise ValueError(
                    f"this position was saved with {name} = {saved.get(name)}, and the loader has {ours}; make "
                    "the loader as it was then, or do not load the position"
                )
        if self._takes_positions:
            self._load(saved)
            self._is_loaded = True

    def attach(self, session: Session, cutter: Cutter, tokens: Tokens, kept: Mapping[str, Any]) -> None:
        """Continues at the run's position. `kept` was stored with this learner's state, perhaps of another dataset."""
        self._tokens, self.described = tokens or self._tokens, self.described or self._describe_in(session)
        for former in dict.fromkeys([self, session.readers.attached.get(self._slot(), self)]):
            former.close()
        session.readers.attached[self._slot()], self._session_ref = self, weakref.ref(session)
        client = LeaseClient(session, self.described) if session.ranks.rank == 0 else None
        read, cursors, other_data, *rest = session.ranks.of_leader(lambda: _recall(client))
        record, self._due_warning = (
            DataRecord(Spans(read), [Cursor(*cursor) for cursor in cursors], other_data, *rest),
            None,
        )
        if record.is_empty and other_data and session.progress.trained_before and not session.progress.steps:
            self._due_warning = "script-changed", "its dataset is new to the run, and is read from its beginning"
        self._untrained = False
        # A position does not name its dataset. Where there have been several, only the run's record can be trusted.
        session.readers.began_without_record |= record.knows_no_data
        is_only_dataset = session.readers.began_without_record or not other_data
        if self._is_loaded and not is_only_dataset:
            self._go_to_start()
        self._takes_positions, self._is_loaded = is_only_dataset, False
        # A stored position includes unmerged work, so it holds only if recovery has brought that work back.
        holds = session.ranks.of_leader(
            lambda: record.is_empty or session.progress.crossed_tokens > 0 or self._has_counted_steps()
        )
        self._continue(client, record, cutter, kept if holds and is_only_dataset else {})

    def _describe_in(self, session: Session) -> dict[str, Any]:
        described = session.ranks.of_leader(self._describe)
        if (own := self.origin) is not None:
            described["origin"] = self.origin = DataOrigin(
                *session.ranks.of_leader(lambda: origin_of_run(session, own))
            )
        return described

    def _has_counted_steps(self) -> bool:
        """Whether the script may have planned its schedule by len(), so that further batches could overrun it."""
        return self.has_told_length and not self._session.budget()[1]

    def after_step(self) -> None:
        if not self.reads_ahead:
            self._confirm()

    def _confirm(self) -> None:
        if self._untrained and self.attached:
            self._untrained, self._is_loaded, self._takes_positions = False, False, True
            if self._due_warning and self._session.ranks.rank == 0:
                code, text = self._due_warning
                self._session.warn(code, text)
            self._due_warning = None
            self._trained()

    def close(self) -> None:
        self._session_ref, self._takes_positions = None, True

    def _tokens_of_a_sample(self, cutter: Cutter) -> float:
        if not callable(tokens := self._tokens):
            return float(tokens)
        seen = [(tokens(batch), samples) for samples, batch in islice(self._preview(cutter), _MEASURED_BATCHES)]
        mean = sum(n for n, _ in seen) / sum(samples for _, samples in seen)
        if not mean > 0:
            raise ValueError(f"tokens: expected a function that counts more than 0 tokens in {len(seen)} batches")
        if self._session.progress.trained_before and any(n / samples != mean for n, samples in seen):
            self._session.warn(
                "data-position",
                f"the position in the data is estimated from {mean:.1f} tokens per sample, so some samples may be "
                "repeated or skipped",
            )
        return mean

    def _begins_again(self, why: str, api_advice: str = "") -> None:
        self._due_warning = (
            "data-position",
            Advised(f"it reads its data from their beginning, because {why}", api_advice),
        )

    def _lacks_record(self) -> None:
        if self._session.progress.trained_before and not self.moved:
            self._begins_again("the run has no record of them", ". loader.resume(optimizer, tokens=...) derives one")


def _recall(client: LeaseClient | None) -> tuple[list[int], list[Any], bool, bool, bool]:
    if client is None or (reply := client.recall()) is None:
        return [], [], False, True, False
    client.journal.restart(reply.rewinds)
    return reply.read, reply.marks, reply.other_data, not reply.known, True
