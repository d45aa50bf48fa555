"""Brings a script's loop, which begins at its first epoch after every restart, to where this learner has been."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import torch

from diloco._base.errors import name_list
from diloco._loop.handle import LearnerHandle
from diloco._loop.peers import leads_site
from diloco._loop.plan import Plan
from diloco._loop.toolkit import replacing, without_origin
from diloco.data import share
from diloco.integrations._shared.averages import Averages
from diloco.integrations._unchanged.loop.files import Files
from diloco.integrations._unchanged.loop.source import Statement
from diloco.integrations._unchanged.loop.variables import PLAIN_TYPES, Variables
from diloco.integrations._unchanged.script import UnchangedScript


class _Record(NamedTuple):
    """What a loop knew when it last saved something or began an epoch."""

    stage: str  # the run's timeline and its dataset
    epoch: int
    counters: dict[str, int]
    values: dict[str, Any]
    not_stored: list[str]
    has_left: bool = False  # whether the script has left its loop

    @classmethod
    def of(cls, stored: dict[str, Any]) -> _Record:
        return cls(**{name: value for name, value in stored.items() if name in cls._fields})


def _name_of_record(learner: str) -> str:
    """The owner's variables describe the script's own folders, so their file passes on with the role."""
    of_owner = f"{learner.rpartition('-')[0]}-0"
    return f"{of_owner if leads_site() else learner + '-aside' * (learner == of_owner)}.loop"


class CatchUp:
    """Keeps the epochs that the loop repeats away from its files, and then gives it its variables back.

    The variables describe the files, so they are recorded whenever the script saves. All ranks make it and call
    begin_epoch() together.

    Attributes:
        counted: The batches that the script's counters stood for when this epoch began.
    """

    def __init__(
        self,
        script: UnchangedScript,
        files: Files,
        learner: LearnerHandle,
        plan: Plan,
        variables: Variables,
        averages: Averages,
        device: torch.device,
    ) -> None:
        self._script, self._learner, self._plan, self._device = script, learner, plan, device
        self._files, self._variables, self._averages = files, variables, averages
        self._patience = self._variables.patience()
        self._first_counts = self._counts()
        self._file = script.records / _name_of_record(script.folder.name)
        self._stage = plan.stage
        self._is_behind = self._lacks_variables = plan.progress > 0
        averages.begin(again_later=self._is_behind)
        self._number = self._saves = self.counted = 0
        self._missed = 0  # the epochs in a row that the others have finished without this learner
        self._has_warned = self._are_foreign = False
        has_run = self._is_behind and learner.ranks.of_leader(self._file.exists)
        record = self._read() if has_run else None
        self._record = record if all(learner.ranks.gather(record is not None)) else None
        self._passed = self._record.epoch if self._record else plan.whole_epochs if has_run else 0
        files.discard(learner.ranks, own_too=self._record is None)
        files.switch(None)
        if not self._is_behind:  # Any records are of an earlier stage, or of work that was lost.
            with suppress(OSError):
                for file in script.records.glob("*.loop") if learner.ranks.rank == 0 else ():
                    file.unlink(missing_ok=True)

    def begin_epoch(self, loops: list[Statement], number: int, *, is_finished: bool, is_last: bool) -> None:
        """Prepares the script for an epoch, which the run may have finished already."""
        self._variables.loops, self._number = loops, number
        if not self._is_behind:
            self._store()
            if any(self._learner.ranks.gather(bool(self._averages.state_dict()))):  # A best copy must fit its loss.
                self._learner.save_framework_states()
            if is_finished:  # The others have overtaken this learner.
                self._is_behind, self._patience = True, self._variables.patience()
        if self._is_behind:
            self._catch_up(is_finished=is_finished, is_last=is_last)
        periods = self._variables.counters
        counts = self._counts()
        self.counted = max(((counts[one] - self._first_counts[one]) * periods[one] for one in periods), default=0)

    def after_batch(self) -> None:
        if self._saves != self._script.saves and not self._is_behind:
            self._store()

    def is_misled(self) -> bool:
        """Returns whether the script may have left its loop only because finished epochs have the same weights."""
        if self._plan.early_stop.is_repeat:
            return False
        if self._lacks_variables:  # It repeats an epoch, and may leave only where it has left before.
            return not (self._record and self._record.has_left and self._number + 1 == self._passed)
        has_plateau = self._missed > 1 and not self._learner.closed
        return has_plateau and self._learner.ranks.of_leader(self._variables.stops_by_history)

    def close(self, *, has_trained: bool) -> None:
        """Records the end of the last epoch, for a launch that continues with more of them."""
        if self._lacks_variables and not self.is_misled():
            self._learner.warn("state-not-restored", "the script has stopped early again, without its loop's variables")
        if has_trained and not self._is_behind and not self._are_foreign:
            self._number += 1
            self._store(has_left=True)
        elif has_trained and not self._is_behind and self._learner.ranks.rank == 0:
            self.record_stop()

    def forgo_variables(self) -> None:
        """Notes that the variables belong to a later training, so that close() keeps those that are recorded."""
        self._are_foreign = True

    def record_stop(self) -> None:
        """Keeps the variables from before the last evaluation, with which a repeat stops at the same place."""
        if record := self._file.exists() and self._read():
            self._write(record._replace(has_left=True))

    def _catch_up(self, *, is_finished: bool, is_last: bool) -> None:
        is_passed = self._number < self._passed
        is_repeated = is_passed and not is_last  # The last epoch is the last chance to set the variables.
        if is_repeated or is_finished:  # The weights are the same in all of these, which would look like a plateau.
            for name, value in self._patience.items():
                self._variables.set(name, value)
        if is_repeated and self._record:
            self._variables.replay_histories(self._record.values)
        self._missed = self._missed + 1 if is_finished and not is_repeated else 0
        if self._lacks_variables and not is_repeated:
            self._files.switch(None)
            self._restore_variables()
        if self._record and self._record.has_left and self._plan.early_stop.is_repeat:  # No epoch is new.
            self._files.switch(self._variables.loops[-1].is_running)
        elif is_repeated or (is_passed and self._record and self._learner.closed):
            loop = self._variables.loops[-1]  # Its lines ahead of the batches belong to the next epoch.
            first_line = loop.node.lineno if self._number + 1 < self._passed else loop.frame.f_lineno
            self._files.switch(partial(loop.is_running, first_line))
        if not (is_repeated and is_finished):  # There the script could take them for its limit, and leave.
            self._set_counters()
        self._is_behind = is_repeated or is_finished
        if not (is_repeated or self._learner.closed):
            self._store()

    def _restore_variables(self) -> None:
        """Restores all of them or none, because a best loss is wrong without the model that had it."""
        if lost := self._record and self._record.not_stored + self._variables.lacking_modules(self._record.values):
            self._warn_of(lost, "state-not-restored", "the loop's variables begin again")
        elif self._record:
            self._variables.restore(self._record.values)
            self._files.discard(self._learner.ranks)
        self._averages.begin()
        self._lacks_variables, self._patience = False, self._variables.patience()

    def _warn_of(self, names: list[str], code: str, outcome: str) -> None:
        self._has_warned = True
        self._learner.warn(
            code,
            f"{outcome}, because {name_list(names)} cannot be stored. The script may then replace its best model by a "
            "worse one. Keep only numbers, text, paths, arrays and tensors, also in lists and dictionaries such as a "
            "copy of a state_dict()",
        )

    def _counts(self) -> dict[str, int]:
        counts = {name: self._variables.get(name) for name in self._variables.counters}
        return {name: count if type(count) is int else 0 for name, count in counts.items()}

    def _set_counters(self) -> None:
        """Lets the counters go on from the last checkpoint, or from this learner's part of the run if that is more.

        They never exceed the run's steps, or the script would reach its limit before lost work is made up for.
        """
        for name, period in self._variables.counters.items():
            count = self._record.counters.get(name, 0) if self._record else 0
            if not self._plan.budget:
                of_run = self._plan.steps_of(period)
                count = min(max(count, of_run // share()[1]), of_run)
            self._variables.set(name, max(count, self._first_counts[name]))

    def _store(self, *, has_left: bool = False) -> None:
        self._saves = self._script.saves
        self._files.flush()
        epoch = min(self._number, max(self._plan.whole_epochs, int(self._plan.epoch)))
        self._record = _Record(self._stage, epoch, self._counts(), {}, [], has_left)
        if self._learner.ranks.rank == 0:
            values, lost = self._variables.changed()
            self._write(self._record._replace(values=values, not_stored=lost))
            if lost and not (self._has_warned or self._learner.closed):
                self._warn_of(lost, "state-not-kept", "the loop's variables would not outlast a restart")

    def _read(self) -> _Record | None:
        def place(storage: Any, device: str) -> Any:
            return storage if device == "cpu" else storage.to(device=self._device)

        try:
            with torch.serialization.safe_globals(PLAIN_TYPES):
                record = _Record.of(torch.load(self._file, place, weights_only=True))
        except Exception as error:  # torch has many kinds for a damaged file.
            self._learner.warn(
                "state-not-restored", f"the loop's variables in {self._file} cannot be read ({type(error).__name__})"
            )
            return None
        return record if without_origin(record.stage) == self._stage else None

    def _write(self, record: _Record) -> None:
        try:
            self._file.parent.mkdir(exist_ok=True)
            with replacing(self._file, durable=False) as draft:
                torch.serialization.save(record._asdict(), draft)  # torch.save() would count as the script's.
        except (OSError, RuntimeError) as error:
            self._learner.warn("state-not-kept", f"the loop's variables are not kept for the next start: {error}")
