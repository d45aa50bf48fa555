"""The state that a launched learner leaves in the run's directory when it closes, and takes up at its next start.

Each rank writes a file of its own, because the other ranks may be gone by then. At a joined site the Keeper also
writes it while the learner trains.
"""

from __future__ import annotations

import os
import shutil
import sys
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from diloco._dist.dtensor import local
from diloco._learner.context import LearnerContext
from diloco._shelf import Copy, PartWriter, whole_copies
from diloco.parameters import has_plain_storage
from diloco.recovery.parcel import as_bytes, as_tensor, pack, tensors_in, unpack
from diloco.recovery.recent import RecentState
from diloco.recovery.schedules import step_counter
from diloco.recovery.state import Recovery, states_of
from diloco.recovery.stored import load_optimizer, load_own, moments_in, usable_on_all_ranks
from diloco.recovery.trained import tokens_of_earlier_lives, tokens_of_this_life

_SPARED_BYTES = 12  # of the disk for each parameter, for the last versions and the model


class PartingState:
    """All ranks make it and restore from it together. With `whose` it is another learner's, and only for reading."""

    def __init__(self, learner: LearnerContext, folder: Path, whose: str = "") -> None:
        self._whose = whose or learner.learner_id
        self._learner, self._folder = learner, folder / self._whose
        self.recent = RecentState(learner, folder)
        found = learner.of_leader(self._look)
        self._life: str = found["life"]
        self._trained: int | None = found["trained"]
        self._learners: int = found["learners"]
        self.written_at: float = found["written_at"]  # 0 if there is none
        self.current: bool = found["current"]  # whether the learner's id has not trained since
        self._copy = Copy(self._folder / found["copy"][0], found["copy"][1]) if found["copy"] else None
        self._writer = PartWriter(self._folder, "state", self._life, part=learner.rank, parts=learner.ranks, keep=1)

    def restore(self) -> Recovery:
        """UnusableError if it is damaged or does not fit."""
        learner = self._learner
        with usable_on_all_ranks(learner, f"'{self._file(0)}' cannot be used"):
            ranks = self._read()
            mine = learner.rank if len(ranks) == learner.ranks else 0
            parts = ranks[mine:] + ranks[:mine]  # where replicas differ, the first one counts
            moments = moments_in(learner, parts)
            if any(local(one).isnan().any() for one in tensors_in(moments) if has_plain_storage(local(one))):
                raise ValueError("its optimizer state contains NaN")
        load_optimizer(learner, parts, moments, parts[0]["schedule"])
        self._follow_last_step(parts[0]["steps"])
        if self._whose == learner.learner_id:
            load_own(learner, [rank["own"] for rank in ranks], "the last stop", insist=False)
        return Recovery("snapshot", parts[0]["steps"], (self._whose,))

    def restore_own(self) -> None:
        with usable_on_all_ranks(self._learner, f"'{self._file(0)}' cannot be used"):
            ranks = self._read()
        load_own(self._learner, [rank["own"] for rank in ranks], "the last stop", insist=False)

    def write(self) -> None:
        """After an exception nothing is written, since the state may be that of half a step."""
        has_failed = hasattr(sys, "last_value") or isinstance(sys.exc_info()[1], Exception)
        if self._learner.steps and not has_failed and (store := self.copied()):
            store()
            if self._learner.rank == 0 and self._writer.last == self._learner.steps:
                self.recent.drop()

    def copied(self) -> Callable[[], None] | None:
        """Copies the state to host memory, and returns what writes that on any thread. Neither raises."""
        if self.written_at and not self._learner.native.anchor_changes():
            return None  # It has never had the run's weights, to which the stored state belongs.
        with self._or_warning():
            return partial(self._store, self._learner.steps, as_tensor(pack(self._state())).numpy().data)
        return None

    def _store(self, steps: int, parcel: memoryview) -> None:
        with self._or_warning():
            self._folder.mkdir(parents=True, exist_ok=True)
            self._check_room(len(parcel))
            self._writer.put(steps, [parcel], {})
            if whole_copies(self._folder):
                for file in self._folder.parent.glob(self._single_file("*").name):
                    file.unlink(missing_ok=True)

    @contextmanager
    def _or_warning(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # of the disk, or of the script's own state_dict()
            self._learner.warn("state-not-kept", f"the optimizer state is not kept for the next launch: {error}")

    def _single_file(self, rank: int | str) -> Path:
        """Where release 0.2.0 has left it."""
        return self._folder.with_name(f"{self._folder.name}-rank-{rank}.safetensors")

    def _file(self, rank: int) -> Path:
        return self._copy.files[rank] if self._copy else self._single_file(rank)

    def _look(self) -> dict[str, Any]:
        trained, written_at, current = None, 0.0, False
        with suppress(ConnectionError, ValueError):
            trained = tokens_of_earlier_lives(self._learner)
        copy = next(iter(whole_copies(self._folder)), None)
        file = copy.files[0] if copy else self._single_file(0)
        with suppress(OSError, ValueError):
            written_at = file.stat().st_mtime
            current = trained is not None and trained <= unpack(file)["trained"]
        learners = int(os.environ.get("DILOCO_SHARE", "0/1").rpartition("/")[2])
        found = {"trained": trained, "written_at": written_at, "current": current}
        return found | {"life": uuid.uuid4().hex, "learners": learners, "copy": copy and [copy.folder.name, copy.notes]}

    def _read(self) -> list[dict[str, Any]]:
        if self._copy and (fault := self._copy.fault(slice(self._learner.rank, None, self._learner.ranks))):
            raise ValueError(fault)
        first = unpack(self._file(0))
        ranks = [first, *(unpack(self._file(rank)) for rank in range(1, first["ranks"]))]
        if len({(rank["life"], rank["steps"]) for rank in ranks}) > 1:
            raise ValueError("its ranks did not stop at the same step")
        return ranks

    def _ranks_differ(self) -> bool:
        island, state = self._learner.island, self._learner.state
        return island is not None and (island.model.has_shards() or bool(state.foreign) or not state.is_known())

    def _state(self) -> dict[str, Any]:
        learner, state = self._learner, self._learner.state
        return {
            "life": self._life,
            "ranks": learner.ranks,
            "steps": learner.total_steps(),
            "trained": (self._trained or 0) + tokens_of_this_life(learner) if learner.rank == 0 else 0,
            "outline": state.outline(),
            "moments": state.moments() if learner.rank == 0 or self._ranks_differ() else {},
            "schedule": state.schedule(),
            "own": as_bytes(pack(states_of(state.own))),
        }

    def _check_room(self, size: int) -> None:
        """All learners write at the same time, and the weights matter more."""
        learner = self._learner
        writers = self._learners * (learner.ranks if self._ranks_differ() else 1)
        needed = writers * size + _SPARED_BYTES * sum(one.tensor.numel() for one in learner.parameters)
        if (free := shutil.disk_usage(self._folder).free) < needed:
            raise OSError(f"expected {needed:,} free bytes in {self._folder}, got {free:,}")

    def _follow_last_step(self, steps: int) -> None:
        """A learner that is sent away leaves inside a step, before the script has called its schedulers."""
        for holder in self._learner.state.shared.values():
            if (scheduler := step_counter(holder)) and 0 < scheduler.last_epoch == steps - 1:
                scheduler.step()
