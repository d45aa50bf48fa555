"""What the sources that lease from the run have in common."""

from __future__ import annotations

import threading
from abc import abstractmethod
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import suppress
from itertools import pairwise
from typing import Any, Generic, TypeVar

from diloco._base.errors import Advised, coded, with_code
from diloco._learner.data.cutter import Cutter
from diloco._learner.data.lease import Lease
from diloco._learner.data.lease_client import LeaseClient
from diloco._learner.data.source import Data, DataRecord, Source
from diloco._learner.data.spans import Spans
from diloco._model.native import _C

_L = TypeVar("_L", bound=Lease)
_PREVIEWS = 4  # Scripts and frameworks look at a first batch before there is a learner to lease it.


class Leased(Source, Generic[_L]):
    """A source that leases. All ranks make the same calls, because rank 0 tells the others what it draws."""

    leases = True

    def __init__(self, data: Data) -> None:
        super().__init__(data)
        self._lease: _L | None = None  # on rank 0
        self._read = Spans()
        self._epoch = self._previews = self._thread_id = self._loop_thread_id = 0

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_lease": None}

    @abstractmethod
    def _new_lease(self, client: LeaseClient, record: DataRecord, cutter: Cutter) -> _L: ...

    @abstractmethod
    def _begin(self, record: DataRecord, cutter: Cutter) -> None:
        """Draws for the first time."""

    def _positions_of(self, samples: int) -> Spans:
        """Returns the positions that a plain loader has passed after so many samples."""
        return Spans.below(samples)

    def _read_in_shares(self, record: DataRecord) -> Spans:
        self._begins_again("the run has read this stream in fixed shares so far, which leases cannot continue")
        return Spans()

    def _expect_record(self, record: DataRecord) -> None:
        """Warns if a trained run has no record of a stream, whose position cannot be derived from tokens."""
        if record.knows_no_data and self._session.progress.trained_before and not self.moved:
            self._begins_again("the run has no record of them")

    @property
    def epoch(self) -> int:
        return self._epoch

    @property
    def moved(self) -> bool:
        return bool(self._read)

    def length(self, cutter: Cutter) -> int:
        raise TypeError(
            Advised(
                "a loader that leases its samples has no len(), because its part of an epoch depends on the other "
                "learners. Use len(loader.dataset)",
                ", or follow the token budget with diloco.ProgressLR",
            )
        )

    def samples_read(self, cutter: Cutter) -> int:
        return len(self._read)

    def batches(self, cutter: Cutter) -> Iterator[Any]:
        if not self.attached and self._previews < _PREVIEWS:
            self._previews += 1
            yield next(self._preview(cutter))[1]
        if not self.attached:
            raise RuntimeError(
                "this loader leases its samples, as it does with share() in a run with several sites; expected "
                "optimizer.recover(data=loader) or loader.attach(optimizer) with an open learner before the loop. Give "
                "a second leased dataset its own name=, and data for evaluation share=(0, 1)"
            )
        self._loop_thread_id = threading.get_ident()
        for batch in super().batches(cutter):
            yield batch
            self._loop_thread_id = threading.get_ident()

    def after_step(self) -> None:
        """Reports the batch, unless a thread prefetches. That one reports each batch when it takes the next."""
        if threading.get_ident() == self._loop_thread_id:
            super().after_step()

    def close(self) -> None:
        if self._lease is not None:
            self._lease.close()
        self._lease = None
        super().close()

    def _go_to_start(self) -> None:
        self._load({"epoch": 0, "read": []})

    def _slot(self) -> Hashable:
        return self._data.name

    def _load(self, saved: Mapping[str, Any]) -> None:
        epoch, edges = int(saved["epoch"]), saved.get("read")
        paired = isinstance(edges, list) and len(edges) % 2 == 0 and all(isinstance(edge, int) for edge in edges)
        if not paired or any(low >= high for low, high in pairwise([-1, *saved["read"]])):
            raise ValueError(f"read: expected pairs of rising positions, got {edges!r:.80}; load an undamaged state")
        self._epoch, self._read = epoch, Spans(saved["read"])
        if self._lease is not None:
            self._lease.put_back()
            self._lease.note_loaded(self._read)

    def _continue(
        self, client: LeaseClient | None, record: DataRecord, cutter: Cutter, kept: Mapping[str, Any]
    ) -> None:
        if cutter.ranks > self._session.ranks.size:
            raise ValueError(
                f"the loader has ranks={cutter.rank, cutter.ranks}; expected at most the learner's "
                f"{self._session.ranks.size}. Pass ranks=(rank, count) among the data-parallel ranks of this learner"
            )
        if cutter.ranks > 1:
            self._refuse_data_of_each_rank()
        self._previews, self._thread_id = 0, threading.get_ident()
        in_shares = not record.read and record.cursors and all(cursor.at >> 32 for cursor in record.cursors)
        with suppress(ValueError, LookupError):
            self.load({} if in_shares else kept)
        self._read -= record.read  # Only the rest is news to the run. Work that is under way may yet be lost.
        passed, skipped = Spans(), self.origin.samples if self.origin and record.knows_no_data else 0
        # A run that has trained has skipped them already, and these are the data of a later stage.
        if skipped and not self._session.ranks.of_leader(self._session.budget)[0]:
            passed, self._read = self._read or self._positions_of(skipped), Spans()  # A saved position is more exact.
        if client is not None:
            self._lease = self._new_lease(client, record, cutter)
            self._lease.claim(self._read_in_shares(record) if in_shares else passed)
        self._begin(record, cutter)

    def _refuse_data_of_each_rank(self) -> None:
        """Raises ValueError if the ranks have divided the dataset already. Each would keep only a part of its part."""
        ranks, first = self._session.ranks, self.described
        own = self._describe() if ranks.rank else first
        agree = own["samples"] == first["samples"] and _C.digests_agree(own["digests"], first["digests"])
        if not all(ranks.gather(agree)):
            raise ValueError(
                "expected the same dataset on all ranks, because the loader divides it among them, and got other "
                "samples on each. Do not select samples by rank, and shuffle with one seed on all ranks"
            )

    def _check_thread(self) -> None:
        if self._session.ranks.island is not None and threading.get_ident() != self._thread_id:
            raise RuntimeError(
                "the ranks of an island agree on leased data through a collective; expected the loop over the loader "
                "on the thread that attached it, got another. Prefetch with num_workers="
            )

    def _from_lease(self, draw: Callable[[_L], Any]) -> Any:
        """Returns what rank 0 draws, on all ranks."""
        self._check_thread()
        session, lease = self._session, self._lease
        news = (draw(lease), lease.read.edges, lease.refusal) if lease else (None, [], "")
        drawn, read, refusal = session.ranks.of_leader(lambda: news)
        if refusal:
            text = Advised(
                f"the syncer leases no data to '{session.learner_id}': {refusal}",
                ". Data that differ by design need their own name=",
            )
            raise with_code("refused-data", ValueError(coded("refused-data", text)))
        self._read = Spans(read)
        return drawn
