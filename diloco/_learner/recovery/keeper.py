"""Keeps the global weights and a learner's state on the disk of a joined site, so that the run outlives its syncer."""

from __future__ import annotations

import json
import operator
import threading
import time
import uuid
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

import torch

from diloco._base.safetensors import lay_out
from diloco._checkpoint.copies import commit_copy, commit_part
from diloco._checkpoint.manifest import Metadata
from diloco._checkpoint.run_directory import RunDirectory
from diloco._checkpoint.store import Store, Writer
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._learner.recovery.checkpointer import Checkpointer
from diloco._learner.recovery.donor import Donor
from diloco._model.host_memory import trim_heap
from diloco._model.island import all_come

AWAY_S = 8.0  # A syncer that only restarts is back sooner.
_EVERY_S = 4000.0  # if the run takes no snapshots, or rare ones
_LOOK_S = 0.5
_AGREE_EVERY = 4  # steps

Job = Callable[[], None]


class SiteCopyKeeper:
    """Decides when a site's copy is due.

    All ranks make it and call it together. A step only copies to host memory, and a thread writes. While the syncer is
    away the weights do not change, so that thread keeps them even if no step comes.
    """

    def __init__(self, session: Session, replica: Replica, donor: Donor, run: RunDirectory) -> None:
        self._session, self._replica, self._donor = session, replica, donor
        self._weights = _Weights(session, replica, run)
        self._jobs: SimpleQueue[Job | None] = SimpleQueue()
        self._writes = self._away = self._kept_away = self._owes_weights = False
        self._seen_at = time.monotonic()
        self._due_at = self._seen_at + _EVERY_S
        self._snapshot = 0
        self._alone_with: int | None = None  # anchor_changes() when the state was stored in the present outage
        self._decision: tuple[Any, torch.Tensor] | None = None  # rank 0's decision, on its way to the others
        arguments = weakref.WeakMethod(self._write_if_due), self._jobs  # a learner that is dropped must close at once
        self._thread = threading.Thread(target=_serve, args=arguments, name="diloco-keeper", daemon=True)
        self._thread.start()

    @property
    def is_alone(self) -> bool:
        """Whether the state has been stored in the present outage.

        Steps without the syncer are lost with the process, so the state from before them is the one to keep.
        """
        return self._alone_with == self._session.native.anchor_changes()

    def after_step(self, checkpointer: Checkpointer | None) -> None:
        snapshot_id = self._donor.kept.snapshot_id if self._donor.kept else 0
        if self._snapshot not in (0, snapshot_id):  # The snapshot has freed its memory.
            self._due_at = 0.0
        self._snapshot = snapshot_id
        if self._session.progress.steps % _AGREE_EVERY or self._replica.weights.replays:
            return
        of_weights, of_state, away = self._agree(is_busy=bool(checkpointer and checkpointer.holds_a_copy))
        if not away:
            self._alone_with = None
        if (of_weights or of_state) and not self.is_alone:
            if self._replica.state.economises:
                trim_heap()
            if of_weights and (job := self._weights.copied(again=True)):
                self._jobs.put(job)
            if of_state and checkpointer:
                self._jobs.put((written := threading.Event()).set)
                checkpointer.save_all(after=partial(_await, written, self._thread))  # The weights matter more.
            self._alone_with = self._session.native.anchor_changes() if away else None

    def close(self) -> None:
        self._jobs.put(None)
        self._thread.join()
        if job := self._weights.copied(again=True):
            job()

    def _decide(self, is_busy: bool) -> list[bool]:
        """Returns whether a copy of the weights is due, whether one of the state is, and whether the syncer is away.

        A large learner copies its weights only after its state has been written, so that it holds one copy at a time.
        """
        away, now = self._away, time.monotonic()
        is_busy = is_busy or self._writes or not self._jobs.empty()
        if self._owes_weights and not (is_busy or away):
            self._owes_weights = False
            return [True, False, False]
        due = (now >= self._due_at or (away and not self._kept_away)) and not is_busy
        if due:
            self._due_at, self._owes_weights = now + _EVERY_S, self._replica.state.economises and not away
        self._kept_away = away and (due or self._kept_away)
        return [due and not self._owes_weights, due, away]

    def _agree(self, is_busy: bool) -> list[bool]:
        """Returns rank 0's decision. An island acts on that of the call before, so that no rank waits for it."""
        if (island := self._session.ranks.island) is None:
            return self._decide(is_busy)
        with all_come("step"):
            if earlier := self._decision:
                earlier[0].wait()
            is_about_to_copy = bool(earlier and earlier[1][1])
            is_busy |= self._replica.state.economises and is_about_to_copy
            decision = torch.tensor(self._decide(is_busy), dtype=torch.uint8, device="cpu")
            self._decision = island.talk.broadcast([decision]), decision
        return earlier[1].bool().tolist() if earlier else [False, False, False]

    def _write_if_due(self, job: Job | None) -> None:
        if self._session.native.stats()["state"] == "training":
            self._seen_at = time.monotonic()
        unchanged_s = self._weights.follow()
        self._away = time.monotonic() >= self._seen_at + AWAY_S
        if job := job or (self._weights.copied(again=False) if self._away and unchanged_s >= AWAY_S else None):
            self._writes = True
            job()
            self._writes = False


class LastCopyKeeper:
    """At the first site, keeps the global weights when the learner closes, if other sites may host shards."""

    is_alone = False

    def __init__(self, session: Session, replica: Replica, run: RunDirectory) -> None:
        self._weights, self._record_file = _Weights(session, replica, run.last_copy), run.last_copy.record_file

    def after_step(self, checkpointer: Checkpointer | None) -> None:
        """Does nothing, because a running learner can give the weights itself."""

    def close(self) -> None:
        if self._record_file.exists() and (job := self._weights.copied(again=True)):
            job()


def _await(event: threading.Event, setter: threading.Thread) -> None:
    while setter.is_alive() and not event.wait(_LOOK_S):
        pass


def _serve(work: weakref.WeakMethod[Callable[[Job | None], None]], jobs: SimpleQueue[Job | None]) -> None:
    while True:
        job = None
        with suppress(Empty):
            if (job := jobs.get(timeout=_LOOK_S)) is None:
                return
        if (method := work()) is None:
            return
        method(job)
        del method


class _Weights:
    """Copies this rank's part of the global weights. Both threads call it."""

    def __init__(self, session: Session, replica: Replica, run: RunDirectory) -> None:
        self._session, self._replica, self._record_file = session, replica, run.record_file
        incarnation = session.ranks.of_leader(lambda: uuid.uuid4().hex)
        holders = session.ranks.island.holders if session.ranks.island else [0]
        self._holds_all = len(holders) == 1
        self._writer: Writer | None = None
        if session.ranks.rank in holders:
            self._writer = Writer(
                Store(run.weights), session.learner_id, incarnation, holders.index(session.ranks.rank), len(holders)
            )
        self._changes = self._taken = 0
        self._changed_at = time.monotonic()
        self._record: Metadata = {}
        self._ahead: Metadata | None = None  # a record whose weights are still on their way here

    def follow(self) -> float:
        """Reads the run's record of progress if the weights have changed. Returns the seconds since they last did."""
        if (changes := self._session.native.anchor_changes()) != self._changes:
            if self._session.ranks.rank == 0:
                with suppress(OSError, ValueError):
                    self._take_record(json.loads(self._record_file.read_text()))
            self._changes, self._changed_at = changes, time.monotonic()
        return time.monotonic() - self._changed_at

    def _take_record(self, newest: Metadata) -> None:
        """Accepts a record of the run's progress only once this learner has the weights that it describes.

        Otherwise a take-over would skip samples that the stored weights were not trained on.
        """
        held = [steps for _, steps in self._session.native.stats()["versions"]]
        for record in filter(None, [self._ahead, newest]):
            if not self._record or all(map(operator.ge, held, record.get("outer_steps", ()))):
                self._record, self._ahead = record, None
            else:
                self._ahead = self._ahead or record

    def copied(self, *, again: bool) -> Job | None:
        """Returns a job that writes a copy, or None if nothing is new. `again` repeats an attempt that has failed."""
        self.follow()
        changes, writer = self._changes, self._writer
        if writer is None or changes == (writer.committed if again else self._taken):
            return None
        self._taken, tensors = changes, None
        with self._or_warning():
            metadata = self._metadata()
            tensors = None if metadata is None else self._tensors()
        if tensors is None or metadata is None:
            return None

        def write() -> None:
            with self._or_warning():
                if self._holds_all:
                    commit_copy(writer, changes, lambda name: tensors[name].reshape(-1).numpy(), metadata)
                else:
                    commit_part(writer, changes, list(_pieces_of(tensors)), metadata)

        return write

    def _tensors(self) -> dict[str, torch.Tensor]:
        anchors, island = self._replica.anchors.named(), self._session.ranks.island
        if island is None:
            return dict(anchors)
        return {name: values.view(island.places[name][0][1]) for name, values in anchors if name in island.places}

    def _metadata(self) -> Metadata | None:
        """Describes the copy, or returns None if the weights are untrained."""
        session = self._session
        places = session.ranks.island.places.items() if session.ranks.island else ()
        metadata = {"places": {name: [offset, full] for name, ((offset, shape), full) in places if shape != full}}
        if session.ranks.rank > 0:
            return metadata
        versions = session.native.stats()["versions"]
        if not (session.ever_adopted() and any(steps for _, steps in versions)):
            return None
        if not self._record:
            raise OSError(f"{self._record_file} cannot be read")
        return self._record | metadata | {"versions": versions, "outline": session.native.outline()}

    @contextmanager
    def _or_warning(self) -> Iterator[None]:
        try:
            yield
        except (OSError, ValueError, LookupError, RuntimeError, MemoryError) as error:
            self._session.warn("weights-not-kept", f"this site's copy of the global weights is not renewed: {error}")


def _pieces_of(tensors: dict[str, torch.Tensor]) -> Iterator[bytes | memoryview]:
    """Yields a safetensors file."""
    head, places = lay_out({name: (tensor.dtype, tensor.shape) for name, tensor in tensors.items()}, {})
    yield head
    for name in places:
        yield tensors[name].reshape(-1).numpy().data
