"""Brings a script's loop, which begins at its first epoch after every restart, to where its site has been."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path, PosixPath
from typing import Any, NamedTuple

import torch

from diloco._base.config import variable
from diloco._base.errors import name_list
from diloco._checkpoint.atomic import replacing
from diloco._learner.parts.session import Session
from diloco.data import description_of, share
from diloco.integrations._unchanged.loop.shield import Shield
from diloco.integrations._unchanged.loop.source import Extent, Statement
from diloco.integrations._unchanged.loop.variables import Variables
from diloco.integrations._unchanged.plan import Plan
from diloco.integrations._unchanged.script import Script


class _Record(NamedTuple):
    """What a loop knew when it last saved something or began an epoch."""

    stage: str  # the run's timeline and its dataset
    epoch: int
    read: float  # the batches of the run
    counters: dict[str, int]
    values: dict[str, Any]
    not_stored: list[str]


class CatchUp:
    """Shields the script's files in the epochs that its site has passed, and then gives the loop its variables back.

    The variables describe the files, which a site's learners share. So they are recorded whenever the script saves, and
    a learner takes those of whichever has come furthest. All ranks make it and call begin_epoch() together.

    Attributes:
        counted: The batches that the script's counters stood for when this epoch began.
    """

    def __init__(
        self, script: Script, session: Session, plan: Plan, loops: list[Statement], extent: Extent, device: torch.device
    ) -> None:
        self._script, self._session, self._plan, self._device = script, session, plan, device
        self._variables = Variables(loops, extent)
        self._patience = self._variables.patience()
        self._first_counts = self._counts()
        self._file = script.records / f"{script.folder.name}.loop"
        timeline = variable("DILOCO_RUN_ID").partition(".")[0]  # It stays when the run is taken over.
        self._stage = f"{timeline} {description_of(plan.loader)}"
        self._shield: Shield | None = None
        self._record: _Record | None = None
        self._first_read = 0.0  # If the record gets further, another learner may have saved under a new file's name.
        self._is_behind = self._lacks_variables = plan.progress > 0
        self._number = self._saves = self.counted = 0
        if not self._is_behind:  # Any records are of an earlier stage, or of work that was lost.
            with suppress(OSError):
                for file in script.records.glob("*.loop") if session.ranks.rank == 0 else ():
                    file.unlink(missing_ok=True)

    def begin_epoch(self, loops: list[Statement], number: int, *, is_finished: bool, is_last: bool) -> None:
        """Prepares the script for an epoch, which the run may have finished already."""
        self._variables.loops, self._number = loops, number
        if not self._is_behind:
            self._store()
            self._is_behind = self._lacks_variables = is_finished
        if self._is_behind:
            self._catch_up(is_finished=is_finished, is_last=is_last)
        periods = self._variables.counters
        counts = self._counts()
        self.counted = max(((counts[one] - self._first_counts[one]) * periods[one] for one in periods), default=0)

    def after_batch(self) -> None:
        if self._saves != self._script.saves and not self._is_behind:
            self._store()

    def close(self, *, has_trained: bool) -> None:
        """Records the end of the last epoch, for a launch that continues with more of them."""
        if self._is_behind and not self._session.closed:
            self._session.warn(
                "state-not-restored", "the script has left its loop in an epoch that the run had finished before"
            )
        self._lower_shield(keeps_new_files=True)  # The rest of the script may have saved under the same names.
        if has_trained and not self._is_behind:
            self._number += 1
            self._store()

    def _catch_up(self, *, is_finished: bool, is_last: bool) -> None:
        if self._lacks_variables:
            self._record = self._sites_record()
        if self._record and not self._shield:
            self._first_read = self._record.read
        passed = self._record.epoch if self._record else self._plan.whole_epochs
        is_repeated = self._number < passed and not is_last  # The last epoch is the last chance to set the variables.
        if is_repeated or is_finished:  # The weights are the same in all of these, which would look like a plateau.
            for name, value in self._patience.items():
                self._variables.set(name, value)
        if self._lacks_variables and not is_repeated:
            self._lower_shield(keeps_new_files=self._record is None or self._record.read > self._first_read)
            self._restore_variables()
        if is_repeated or (self._record and self._number < passed and self._session.closed):
            scratch = self._script.folder / f".scratch-{self._session.ranks.rank}"
            self._script.diversion = self._shield = self._shield or Shield(self._variables.loops[-1], scratch)
            self._shield.covers_next_epoch = self._number + 1 < passed
        if not (is_repeated and is_finished):  # There it could make a checkpoint that another learner is about to save.
            self._set_counters()
        self._is_behind = is_repeated or is_finished
        if not (self._is_behind or self._session.closed):
            self._store()

    def _lower_shield(self, *, keeps_new_files: bool) -> None:
        if self._shield:
            self._shield.close(keeps_new_files=keeps_new_files)
            self._script.diversion = self._shield = None

    def _restore_variables(self) -> None:
        """Restores all of them or none, because a best loss is wrong without the model that had it."""
        if self._record and self._record.not_stored:
            self._session.warn(
                "state-not-restored",
                f"the loop's variables begin again, because {name_list(self._record.not_stored)} cannot be stored. So "
                "the script may replace its best model by a worse one. Keep a model as a copy of its state_dict()",
            )
        elif self._record:
            self._variables.restore(self._record.values)
        self._lacks_variables, self._patience = False, self._variables.patience()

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

    def _store(self) -> None:
        self._saves = self._script.saves
        if self._session.ranks.rank == 0:
            epoch = min(self._number, max(self._plan.whole_epochs, int(self._plan.epoch)))
            self._write(_Record(self._stage, epoch, self._plan.read, self._counts(), *self._variables.changed()))

    def _sites_record(self) -> _Record | None:
        """Returns the furthest record. The ranks read it from this learner's file, which no other one replaces."""
        ranks = self._session.ranks
        record = self._read(self._file) if ranks.of_leader(self._adopt_furthest) else None
        return record if all(ranks.gather(record is not None)) else None

    def _adopt_furthest(self) -> bool:
        records = {file: one for file in self._file.parent.glob("*.loop") if (one := self._read(file))}
        if not records:
            return False
        furthest = max(records.values(), key=lambda one: (one.epoch, one.read))
        counters = {name: max(one.counters.get(name, 0) for one in records.values()) for name in furthest.counters}
        own = records.get(self._file)
        if not own or (own.epoch, own.read, own.counters) != (furthest.epoch, furthest.read, counters):
            self._write(furthest._replace(counters=counters))
        return True

    def _read(self, file: Path) -> _Record | None:
        def place(storage: Any, device: str) -> Any:
            return storage if device == "cpu" else storage.to(device=self._device)

        try:
            with torch.serialization.safe_globals([PosixPath]):
                record = _Record(**torch.load(file, place, weights_only=True))
        except Exception as error:  # torch has many kinds for a damaged file.
            self._session.warn(
                "state-not-restored", f"the loop's variables in {file} cannot be read ({type(error).__name__})"
            )
            return None
        return record if record.stage == self._stage else None

    def _write(self, record: _Record) -> None:
        try:
            self._file.parent.mkdir(exist_ok=True)
            with replacing(self._file, durable=False) as draft:
                torch.serialization.save(record._asdict(), draft)  # torch.save() would count as the script's.
        except (OSError, RuntimeError) as error:
            self._session.warn("state-not-kept", f"the loop's variables are not kept for the next start: {error}")
