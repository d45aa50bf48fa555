"""Writes the checkpoints of a launched learner.

The script's `own` objects are stored once in every sync, and the whole state when the learner ends. A joined site also
stores the whole state whenever it stores a copy of the global weights. A checkpoint is removed only when newer ones
have all its objects.

Writing the whole state can take minutes, so the `own` objects have a separate queue. No object is in both queues,
because the slower write could otherwise replace a newer state of it.
"""

from __future__ import annotations

import copy
import shutil
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from itertools import chain, cycle
from typing import Any, NamedTuple

from torch.optim import Optimizer

from diloco._base.launch import this_launch
from diloco._checkpoint.manifest import OPTIMIZER, OWN, SCHEDULE, Metadata
from diloco._checkpoint.run_directory import RunDirectory
from diloco._checkpoint.store import QUIET_S, Content, Store, Writer
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._learner.parts.trained import tokens_of_incarnation
from diloco._learner.recovery.candidates import term_of
from diloco._learner.recovery.plan import run_version
from diloco._learner.recovery.positions import KeptPosition
from diloco._learner.recovery.rounded import rounded_entries
from diloco._learner.recovery.standby import Standby
from diloco._model.combined_optimizer import inner_optimizers
from diloco._model.state.schedules import scheduler_steps
from diloco._model.state.serialise import as_tensor, pack, stream
from diloco._model.state.state import has_nan

_MOST_STEPS = 16  # between two checkpoints of the own objects
# The step count is first stored at this step, when it is clear which schedulers advance at every step.
_FIRST_STORED_STEP = 4
_SMALL_BYTES = 1 << 20  # A larger object is stored only as often as the next two limits allow.
_SHARE_OF_TIME, _BYTES_PER_S = 0.01, 10e6
_SPARED_BYTES = 12  # per parameter, left free on the disk for the last global weights and the model


class _Serialised(NamedTuple):
    size: int
    pieces: Content


Contents = dict[str, _Serialised]


class Checkpointer:
    """Decides what to store and when.

    All ranks make it and call it together, except for close(). Failures become warnings. `trained` counts the tokens of
    the learner's earlier incarnations. `sync_every` is None if the syncer has not answered.
    """

    def __init__(
        self, session: Session, replica: Replica, run: RunDirectory, trained: int, sync_every: int | None
    ) -> None:
        self._session, self._replica, self._trained, own = session, replica, trained, replica.state.own
        self._store = Store(run.learner_states / session.learner_id)
        incarnation = session.ranks.of_leader(lambda: uuid.uuid4().hex)
        self._writer = Writer(self._store, "state", incarnation, session.ranks.rank, session.ranks.size)
        self._own_writer = Writer(self._store, "own", incarnation, session.ranks.rank, session.ranks.size)
        launch = this_launch()
        self._term = launch.handovers if launch.is_owner else None
        self._origin = {"timeline": launch.run_id, "launch": run.launch_id(), "term": self._term}
        self._objects_by_rank = session.ranks.gather([OPTIMIZER, *(OWN + name for name in own)])
        # The run itself keeps the positions of its loaders.
        self._due_at = {name: 0.0 for name, holder in own.items() if not isinstance(holder, KeptPosition)}
        self._every = (
            min(_MOST_STEPS, sync_every or _MOST_STEPS) if any(session.ranks.gather(bool(self._due_at))) else 0
        )
        self._own_writes, self._copy_writes = _Queue(), _Queue()
        self._saves = self._adoptions = 0
        self._step_due_at = _FIRST_STORED_STEP if session.ranks.rank == 0 and not self._every else None
        self._warned: set[str] = set()
        self._standby = None
        if session.ranks.size > 1 and replica.parameters:
            self._standby = Standby(self._save_for_failed_rank, replica.parameters[0].real.device)
        self._watches = [_StepWatch(one, self._standby) for one in inner_optimizers(replica.state.optimizer)]

    def after_step(self) -> None:
        """Saves the `own` objects if they are due and a version was adopted since, as unmerged steps may be lost."""
        session, replica = self._session, self._replica
        if self._standby:
            self._standby.after_step(session.progress.steps)
            for watch in self._watches:
                watch.has_begun_another = False
        if session.progress.steps == self._step_due_at:
            self._save_step()
        if not self._every or session.progress.steps % self._every or replica.weights.replays:
            return
        adoptions, now = session.native.anchor_changes(), time.monotonic()
        is_ready = not self._own_writes.is_busy and (session.ranks.rank > 0 or adoptions != self._adoptions)
        ranks = session.ranks.gather((is_ready, [name for name, at in self._due_at.items() if now < at]))
        if all(is_ready for is_ready, _ in ranks):
            self._adoptions = adoptions
            self.save_own(self._due_at.keys() - {name for _, early in ranks for name in early})

    def save_own(self, names: Iterable[str], *, wait: bool = False) -> None:
        """Copies these own objects to host memory, and writes them in the background."""
        wanted = set(names)
        contents = self._copy_own(wanted)
        ranks = self._session.ranks.gather({OWN + name: OWN + name in contents for name in wanted})
        failed = {name for rank in ranks for name, is_copied in rank.items() if not is_copied}
        if any(rank.keys() - failed for rank in ranks):
            self._saves += 1
            self._own_writes.put(self._job(self._own_writer, {one: contents[one] for one in contents.keys() - failed}))
        if wait:
            self._own_writes.wait()

    def save_all(self, after: Callable[[], None]) -> None:
        """Copies the whole state to host memory, and writes it in the background.

        The optimizer's state is written only once `after()` has returned.
        """
        self._saves += 1
        own, rounds = self._replica.state.own, self._replica.state.economises
        if self._may_replace() and (contents := self._whole_state(_copied, own, rounds=rounds)):
            if self._every:
                objects = {OWN + name: contents.pop(OWN + name) for name in self._due_at if OWN + name in contents}
                self._own_writes.put(self._job(self._own_writer, objects))
            self._copy_writes.put(after, self._own_writes.wait, self._job(self._writer, contents))

    def close(self, *, save: bool) -> None:
        """Writes the exit checkpoint, unless an error has interrupted the optimizer. Other ranks may be gone."""
        has_failed = hasattr(sys, "last_value") or isinstance(sys.exc_info()[1], Exception)
        ends_others = has_failed and self._session.ranks.size > 1  # The launcher kills them when this rank ends.
        is_intact = not has_failed or all(watch.is_between_steps for watch in self._watches)
        reading: AbstractContextManager[object] = nullcontext()
        if self._standby:
            if has_failed:
                is_intact, reading = self._standby.catches_up() and is_intact, self._standby.beside_training()
            self._standby.close()
        self._saves += 1
        for watch in self._watches:
            watch.close()
        if save and is_intact and self._session.progress.steps and self._may_replace():
            working = self._writer.working_on(self._sequence(), urgent=ends_others)
            with self._or_warning("the optimizer state"), working, reading:
                self.wait()
                if contents := self._whole_state(_streamed, self._replica.state.own, has_failed=has_failed):
                    self._write(self._writer, self._sequence(), contents, self._metadata(contents))
        if ends_others:
            self._store.await_writers()
        self.wait()

    @property
    def holds_a_copy(self) -> bool:
        """Whether a copy of the whole state is still in host memory, on its way to the disk."""
        return self._copy_writes.is_busy

    def wait(self) -> None:
        self._own_writes.wait()
        self._copy_writes.wait()

    # ---- on the training thread ----

    def _save_step(self) -> None:
        """Stores only the step count, at steps 4, 8, 16 and so on, until there is a checkpoint with objects."""
        metadata, self._step_due_at = self._metadata({}), 2 * self._session.progress.steps

        def write() -> None:
            with suppress(OSError):  # The exit checkpoint warns of such a disk.
                earlier = self._store.checkpoints()
                if not any(one.names for one in earlier):
                    Writer(self._store, "step", uuid.uuid4().hex).commit(1, {}, metadata)
                    for one in earlier:
                        self._store.remove(one)

        if not self._own_writes.is_busy:
            self._own_writes.put(write)

    def _may_replace(self) -> bool:
        """Returns whether the stored state may be replaced. It may not until the learner has had global weights."""
        return bool(self._session.native.anchor_changes()) or not self._store.checkpoints()

    def _copy_own(self, names: Iterable[str]) -> Contents:
        contents = {}
        for name in names:
            with self._or_warning(f"the present state of '{name}'"):
                start = time.monotonic()
                content = contents[OWN + name] = _copied(self._replica.state.own[name].state_dict())
                if name in self._due_at and content.size > _SMALL_BYTES:
                    pause_s = max((time.monotonic() - start) / _SHARE_OF_TIME, content.size / _BYTES_PER_S)
                    self._due_at[name] = start + pause_s
        return contents

    def _whole_state(
        self,
        serialise: Callable[[Any], _Serialised],
        own: Iterable[str],
        *,
        has_failed: bool = False,
        rounds: bool = False,
    ) -> Contents:
        session, state = self._session, self._replica.state
        with self._or_warning("the optimizer state"):
            moments = state.moments() if session.ranks.rank == 0 or self._ranks_differ() else {}
            if has_nan(moments, or_infinity=has_failed, on_host=has_failed):  # A failed script may have diverged.
                raise ValueError("it is not finite")
            entries = rounded_entries(moments) if rounds else {"moments": moments}
            return self._copy_own(own) | {
                OPTIMIZER: serialise({"outline": state.outline(), **entries}),
                SCHEDULE: _copied({"schedule": state.schedule()}),
            }
        return {}

    def _ranks_differ(self) -> bool:
        island, state = self._session.ranks.island, self._replica.state
        return island is not None and (island.model.has_shards() or bool(state.foreign) or not state.is_known())

    def _sequence(self) -> int:
        """Returns the checkpoint's number. Ranks that end at different steps thus never complete a mixed checkpoint."""
        return self._session.progress.steps + self._saves

    def _metadata(self, contents: Contents, *, with_tokens: bool = True) -> Metadata:
        session = self._session
        if session.ranks.rank > 0:
            return {}
        position: Metadata = {
            "step": session.progress.total_steps(),
            "version": run_version(session.native.stats()["versions"]),
        }
        is_last = OPTIMIZER in contents or session.closed  # The last iteration follows the exit checkpoint.
        trained = {"trained": self._trained + tokens_of_incarnation(session)} if is_last and with_tokens else {}
        state = self._replica.state
        position |= {"step_offset": state.step_offset, "scheduler_steps": scheduler_steps(state.shared)}
        return {**self._origin, **position, **trained}

    def _job(self, writer: Writer, contents: Contents) -> Callable[[], None]:
        sequence, metadata = self._sequence(), self._metadata(contents)

        def write() -> None:
            with self._or_warning("the optimizer state" if OPTIMIZER in contents else "the state of its own objects"):
                self._write(writer, sequence, contents, metadata)

        return write

    # ---- on any thread ----

    def _save_for_failed_rank(self, standby: Standby) -> bool:
        """Stores this rank's part if another has failed after the same step, and returns whether one has.

        Its own objects are left out, because they may be in the middle of the next step.
        """
        steps = standby.steps_on_device() or self._session.progress.steps
        if not self._writer.is_urgent(sequence := steps + self._saves + 1):
            return False
        writer = copy.copy(self._writer)  # If this rank fails too, close() replaces the part with a complete one.
        with self._or_warning("the optimizer state"), writer.working_on(sequence):
            if not standby.closing.wait(QUIET_S):
                self.wait()
                with standby.beside_training():
                    contents = self._whole_state(_copied, (), has_failed=True)
                rests = all(one.is_between_steps and not one.has_begun_another for one in self._watches)
                is_held = all(one.has_stepped for one in self._watches) and standby.is_held_after(steps)
                if contents and (is_held or (rests and sequence == self._sequence() + 1)):
                    metadata = self._metadata({}, with_tokens=False)  # Counting them can wait for the device.
                    self._write(writer, sequence, contents, metadata)
        return True

    def _write(self, writer: Writer, sequence: int, contents: Contents, metadata: Metadata) -> None:
        size = sum(content.size for content in contents.values())
        if takes_room := size > _SMALL_BYTES or OPTIMIZER in contents:
            self._check_room(size)
        writer.commit(sequence, {name: content.pieces for name, content in contents.items()}, metadata)
        if takes_room or self._session.ranks.rank == 0:  # Any rank may be the one that completes it.
            self._remove_replaced()

    def _remove_replaced(self) -> None:
        """Removes the checkpoints that have only objects which a newer one has for all ranks."""
        wanted = set(chain(*self._objects_by_rank))
        for checkpoint in self._store.checkpoints():
            ranks = zip(self._objects_by_rank, cycle(checkpoint.manifests))
            lacking = {name for names, manifest in ranks for name in names if name not in manifest.objects}
            # The site's next owner may not yet have loaded what this learner has kept as the former one.
            is_inherited = self._term is None and term_of(checkpoint, self._session.learner_id) is not None
            if wanted <= lacking and not is_inherited:
                self._store.remove(checkpoint)
            wanted &= lacking

    def _check_room(self, size: int) -> None:
        """Raises OSError unless all learners can write so much and still leave room for the weights."""
        session, replica, folder = self._session, self._replica, self._store.path
        learners = this_launch().learners
        writers = learners * (session.ranks.size if self._ranks_differ() else 1)
        needed = writers * size + _SPARED_BYTES * sum(one.tensor.numel() for one in replica.parameters)
        folder.mkdir(parents=True, exist_ok=True)
        if (free := shutil.disk_usage(folder).free) < needed:
            raise OSError(f"expected {needed:,} free bytes in {folder}, got {free:,}")

    @contextmanager
    def _or_warning(self, what: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # of the disk, or of the script's own state_dict()
            if what not in self._warned or self._session.closed:
                self._warned.add(what)
                self._session.warn("state-not-kept", f"{what} is not kept for the next start: {error}")


class _Queue:
    """Runs jobs in the background, one after another. Unlike an executor, it still takes them while Python exits."""

    def __init__(self) -> None:
        self._last: threading.Thread | None = None

    @property
    def is_busy(self) -> bool:
        return self._last is not None and self._last.is_alive()

    def put(self, *jobs: Callable[[], None]) -> None:
        earlier = self._last

        def run() -> None:
            if earlier:
                earlier.join()
            for job in jobs:
                job()

        (thread := threading.Thread(target=run, name="diloco-checkpoint")).start()
        self._last = thread

    def wait(self) -> None:
        if self._last:
            self._last.join()


class _StepWatch:
    """Knows whether an optimizer's last step has ended. That stays unknown for one that does not run torch's hooks."""

    def __init__(self, optimizer: Optimizer, standby: Standby | None) -> None:
        self._standby = standby
        self.is_between_steps = self.has_stepped = False
        self.has_begun_another = False  # since the learner's last step
        self._hooks = []
        with suppress(AttributeError):
            self._hooks = [optimizer.register_step_pre_hook(self._begin), optimizer.register_step_post_hook(self._end)]

    def _begin(self, *_: object) -> None:
        self.is_between_steps, self.has_begun_another = False, True
        if self._standby:
            self._standby.before_step()

    def _end(self, *_: object) -> None:
        self.is_between_steps = self.has_stepped = True

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()


def _copied(state: Any) -> _Serialised:
    packed = pack(state)
    return _Serialised(len(packed), [as_tensor(packed).numpy().data])


def _streamed(state: Any) -> _Serialised:
    """Makes no copy, so the state must not change until it is written."""
    return _Serialised(*stream(state))
