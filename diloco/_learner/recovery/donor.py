"""Gives a learner's optimizer state to restarted learners, and its whole state to snapshots.

The state is only copied here, on the training thread at a step boundary. The I/O thread sends it.
"""

from __future__ import annotations

import base64
import json
import mmap
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from threading import Thread
from typing import Any

import torch

from diloco._base.errors import log_warning
from diloco._checkpoint.run_directory import of_this_learner
from diloco._learner.recovery.pool import Pool, byte_count
from diloco._learner.recovery.rounded import rounded_entries
from diloco._model.dist.island_model import Box
from diloco._model.dist.parallelism import real_box_of
from diloco._model.dtensor import is_sharded
from diloco._model.host_memory import trim_heap
from diloco._model.island import Island
from diloco._model.native import _C
from diloco._model.parameters import Parameter, travels
from diloco._model.state.serialise import Rounded, Shard, as_bytes, as_tensor, pack
from diloco._model.state.state import RESETS, Moments, State, states_of

_HEAD_BYTES = 1 << 20  # the room for an answer's header
_SMALL = (b"index", b"schedule")  # objects of a donation that hold no moments


def chunk_budget(largest_fragment: int) -> int:
    """Returns the most bytes of moments that a donor copies at one step."""
    return 4 * largest_fragment


@dataclass
class _SnapshotPart:
    """This learner's part of a snapshot, from the step at which it was recorded until it has been collected."""

    snapshot_id: int
    objects: dict[bytes, _C.Buffer | str]  # A text says why that object could not be made.
    make_state: Callable[[], Any] | None = None  # until the object `state` is copied

    def copy_state(self) -> None:
        if self.make_state:
            self.objects[b"state"], self.make_state = _packed(self.make_state), None


class Donor:
    """Answers other learners' requests for optimizer state, and holds this learner's part of a snapshot."""

    def __init__(self, native: _C.Learner, state: State, island: Island | None) -> None:
        self._state = state
        self._native, self._island, self._split = native, island, island.split if island else None
        self.pool = Pool(state, island)  # while it is active, after_step() is due at every step
        self._buffers: WarmBuffers | None = None  # as long as a donation lasts
        self.kept: _SnapshotPart | None = None  # while there is one, after_step() is due at every step
        self._resets = 0

    def note_reset(self) -> None:
        """Notes that the optimizer's state is about to start afresh."""
        self._resets += 1

    def after_step(self, step: int, account: Callable[[list[int]], dict[str, Any]]) -> None:
        """Records this learner's part of a snapshot if one has begun, and answers requests.

        `step` counts from 1. `account` returns the counters that a snapshot keeps.
        """
        self.pool.after_step()
        if self.kept and b"schedule" not in self.kept.objects:  # By now the schedulers have made the recorded step too.
            self.kept.objects[b"schedule"] = _packed(self._state.schedule)
        if self.kept and not self._native.snapshot_goes_on(self.kept.snapshot_id):
            self.kept = None
        if cut := self._native.take_cut():
            self._keep(cut, account([settled for settled, _ in cut[1]]))
        if self.pool.divided:
            self._answer_together(step)
        self.answer(step)

    def answer_while_held(self, step: int) -> None:
        """Answers while the step waits in lockstep. State that is divided among ranks cannot be collected then."""
        for ticket, _, snapshot_id in self._native.wanted_objects() if self.pool.divided else ():
            if snapshot_id == 0:
                self._give(ticket, "its optimizer state is divided among ranks, which cannot collect it in lockstep")
        self.answer(step)

    def answer(self, step: int) -> None:
        """Answers the open requests. It copies moments for at most one of them, which bounds the delay of a step."""
        for ticket, name, snapshot_id in self._native.wanted_objects():
            if snapshot_id == 0 and self.pool.conflict:
                self._give(ticket, self.pool.conflict)
            elif snapshot_id == 0 and not self.pool.divided and self._ready_for(name):
                allocate = self._buffers.take if self._buffers and name.startswith(b"[") else _C.Buffer
                return self._give(ticket, _packed(partial(self._donation, name, step), allocate))
            if self.kept and self.kept.snapshot_id == snapshot_id:
                self.kept.copy_state()
                if name in self.kept.objects:
                    self._give(ticket, self.kept.objects[name])
        return None

    def _give(self, ticket: int, content: _C.Buffer | str) -> None:
        if isinstance(content, str):
            log_warning(
                "donor-failed",
                "[%s] cannot give the state that it is asked for: %s",
                self._native.learner_id(),
                content,
            )
            self._native.decline_object(ticket, content)
        else:
            self._native.give_object(ticket, content)

    # ---- to a learner that returns ----

    def _answer_together(self, step: int) -> None:
        """Answers a request for state that is divided among the ranks. Only rank 0 hears it, so it tells the others."""
        wanted = [(ticket, name) for ticket, name, snapshot_id in self._native.wanted_objects() if snapshot_id == 0]
        name = self.pool.announce(wanted[0][1] if wanted else None)
        if name is None:
            return
        moments = self.pool.collect(_asked_for(name), values=name not in _SMALL)
        if wanted:
            content = moments if isinstance(moments, str) else _packed(partial(self._donation, name, step, moments))
            self._give(wanted[0][0], content)

    def _donation(self, name: bytes, step: int, pooled: Moments | None = None) -> Any:
        """Returns the answer to a request, which is for "index", for "schedule", or a JSON list of moments."""
        if name == b"schedule":  # asked for last
            self._buffers = None
            return self._state.schedule() | {"step": step - 1, "outline": self._state.outline()}
        moments = self._state.moments() if pooled is None else pooled
        budget = chunk_budget(self._native.largest_fragment())
        if name == b"index":
            items = [
                (parameter, keys, byte_count([values[key] for key in keys]))
                for parameter, values in moments.items()
                for keys in _together(values, budget)
            ]
            return {"outline": self._state.outline(), "items": items, "whole": self._split is not None}
        batch = [
            None if parameter in self._state.foreign else {key: moments[parameter][key] for key in keys}
            for parameter, keys in json.loads(name)
        ]
        if len(batch) > 1 and byte_count(batch) > budget:
            raise ValueError(f"{byte_count(batch)} bytes are asked for at once, at most {budget} may be")
        return [values and values | {RESETS: self._resets} for values in batch]

    def _ready_for(self, name: bytes) -> bool:
        """Returns whether a buffer is ready for the answer. The request for the index prepares the first one."""
        if name == b"schedule":
            return True
        if self._buffers is None:  # a tensor that is split among fragments is still one object
            largest = max([self._native.largest_fragment(), *(one.real.numel() for one in self._state.parameters)])
            self._buffers = WarmBuffers(4 * largest + _HEAD_BYTES)
        return self._buffers.ready() or name == b"index"

    # ---- into a snapshot ----

    def _keep(self, cut: Any, account: dict[str, Any]) -> None:
        snapshot_id, fragments, tensors = cut
        own = self._own_of_all_ranks()
        found = self.pool.collect(None, values=True) if self.pool.divided else self._state.moments()
        moments = {} if isinstance(found, str) or self.pool.conflict else found
        if why := found if isinstance(found, str) else self.pool.conflict:
            log_warning(
                "state-not-kept",
                "[%s] the snapshot has none of its optimizer state: %s",
                self._native.learner_id(),
                why,
            )
        if not tensors:
            return  # a replica
        if self._split and self._island and self._island.rank > 0:
            moments = {}  # rank 0 has them whole

        if isinstance(own, str):
            self.kept = _SnapshotPart(snapshot_id, {b"state": own})
            return
        life_tokens = self._native.tokens_under_way(lambda: None) + self._native.stats()["tokens"]
        rounds = self._state.economises
        # The launcher's snapshots leave out the learners of joined sites, so these copy their state only if it is
        # requested after all. It then has the moments of that later step.
        run = of_this_learner()
        waits = rounds and run is not None and run.is_of_a_joined_site and not self.pool.divided

        def state() -> dict[str, Any]:
            work, present = self._work(tensors), self._state.moments() if waits and moments else moments
            if rounds:
                trim_heap()
            return {
                "account": account,
                "life_tokens": life_tokens,
                "fragments": fragments,
                "work": Rounded(work, is_consumed=True) if rounds else work,  # The moments then take its memory.
                "outline": self._state.outline(),
                **(rounded_entries(present) if rounds else {"moments": present}),
                "own": own,
            }

        self.kept = _SnapshotPart(snapshot_id, {}, state)
        if not waits:
            self.kept.copy_state()

    def _work(self, tensors: Any) -> dict[str, dict[str, Any]]:
        work: dict[str, dict[str, Any]] = {}
        for index, fragment, sent_at, buffer, rows in tensors:
            if index >= len(self._state.parameters):
                continue  # of another pipeline stage
            parameter = self._state.parameters[index]
            box = self._split.boxes[index] if self._split else real_box_of(parameter)
            if box is None:
                continue  # another rank's scalar
            if rows is None:
                copies = work.setdefault(parameter.name, {"fragment": fragment, "copies": {}})["copies"]
            else:
                copies = work.setdefault(parameter.name, {"ranges": {}})["ranges"].setdefault(fragment, {})
            copies[sent_at] = _placed(as_tensor(buffer, torch.float32), parameter, box, rows)
        return work

    def _own_of_all_ranks(self) -> list[bytes] | str:
        """Gathers the ranks' own objects, or returns why it cannot. Replicas have no connection to send theirs."""
        mine = _packed(partial(states_of, self._state.own))
        told = (mine, "") if isinstance(mine, str) else ("", base64.b64encode(as_bytes(mine)).decode())
        ranks = self._island.gather(told) if self._island else [told]
        faults: list[str] = [fault for fault, _ in ranks if fault]
        return faults[0] if faults else [base64.b64decode(text) for _, text in ranks]


def _placed(values: torch.Tensor, parameter: Parameter, box: Box, rows: tuple[int, int] | None) -> torch.Tensor | Shard:
    """Gives flat values the shape of a parameter's box, or of some of its rows (first, count).

    The result is a Shard unless it is the whole tensor.
    """
    offset, shape = list(box[0]), list(box[1])
    if rows is None and not is_sharded(parameter.tensor) and box[1] == parameter.real.shape:
        return values.view(shape)
    if rows is not None:
        offset[0], shape[0] = offset[0] + rows[0], rows[1]
    return Shard(values.view(shape), offset, travels(parameter.tensor)[0])


def _asked_for(name: bytes) -> set[str] | None:
    """Returns the parameters of a request, or None for all. A malformed one is refused when it is answered."""
    if name == b"index":
        return None
    try:
        return {parameter for parameter, _ in json.loads(name)}
    except (ValueError, TypeError, RecursionError):
        return set()


def _packed(make: Callable[[], Any], allocate: Callable[[int], _C.Buffer] = _C.Buffer) -> _C.Buffer | str:
    """Serialises a state, or returns why it cannot. Neither a request nor a state_dict() may end the training."""
    try:
        return pack(make(), allocate)
    except Exception as error:
        return ascii(f"{type(error).__name__}: {error}")[1:-1][:500]


def _together(values: dict[str, Any], budget: int) -> list[list[str]]:
    """Groups one parameter's state keys by the step at which they are copied.

    They stay together if they fit into the budget, or if any of them is a list, as in an optimizer's history.
    """
    if byte_count(values) <= budget or any(isinstance(value, list) for value in values.values()):
        return [list(values)]
    return [[key] for key in values]


class WarmBuffers:
    """Provides memory for the state that a donor sends.

    The page faults of a fresh buffer take five times as long as the copy into it. So buffers are reused, and a fresh
    one is touched by another thread than the one that trains.
    """

    def __init__(self, size: int) -> None:
        self._size, self._pool = size, _C.BufferPool(size)
        self._touching: Thread | None = None

    def ready(self) -> bool:
        """Returns whether take() costs nothing now. If not, it prepares a buffer in the background."""
        if self._pool.idle_bytes() > 0:
            return True
        if not (self._touching and self._touching.is_alive()):
            self._touching = Thread(target=self._touch, name="diloco-buffers")
            self._touching.start()
        return False

    def take(self, size: int) -> _C.Buffer:
        return self._pool.make(size, self._size)

    def _touch(self) -> None:
        as_tensor(self.take(self._size))[:: mmap.PAGESIZE].zero_()
