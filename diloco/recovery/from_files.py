"""Which stored state a learner takes: a snapshot that its script names, or what its launched run has kept."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from diloco._learner.context import LearnerContext
from diloco._run_directory import RunDirectory, of_this_learner
from diloco._shelf import whole_copies
from diloco.recovery.from_snapshot import choose, restore
from diloco.recovery.load import Replay
from diloco.recovery.parcel import unpack
from diloco.recovery.parting import PartingState
from diloco.recovery.roll_call import RollCall
from diloco.recovery.snapshot import read_index
from diloco.recovery.state import Recovery
from diloco.recovery.stored import UnusableError, load_own, usable_on_all_ranks


class Files:
    """All ranks use it together. Unusable state is an error if the script has named it, and otherwise a warning."""

    def __init__(self, learner: LearnerContext, named: Path | None, patience_s: float) -> None:
        self._learner, self._named, self._patience_s = learner, named, patience_s
        self.at_close = ExitStack()
        self._snapshot, self._snapshot_at = named, 0.0
        self._choice: dict[str, Any] | None = None
        self.parting: PartingState | None = None  # which the learner writes
        self._parting: PartingState | None = None  # the same, unless it has proved unusable
        if run := of_this_learner():
            self.parting = self._parting = PartingState(learner, run.parting_states)
            if found := learner.of_leader(lambda: self._of_run(run)):
                self._named, self._snapshot, self._snapshot_at = None, Path(found[0]), found[1]

    @property
    def has_snapshot(self) -> bool:
        return self._choice is not None

    @property
    def has_older(self) -> bool:
        return self.has_snapshot or self._parting_is_newer()

    def restore_current(self) -> tuple[Recovery, Replay | None] | None:
        """This learner's own state, if it has not trained since. Call this first."""
        learner = self._learner
        if self._parting and self._parting.current:
            with self._or_warning():
                return self._parting.restore(), None
            self._parting = None
        if self._snapshot:
            with self._or_warning(insist=self._named is not None):
                choice = choose(learner, self._snapshot, named=self._named is not None)
                if choice and choice["first"]:
                    restored = restore(learner, choice)
                    if choice["others"] and learner.rank == 0:
                        roll_call = RollCall(learner, choice["others"], self._snapshot, self._patience_s)
                        self.at_close.callback(roll_call.close)
                    return restored
                self._choice = choice
        return None

    def restore_older(self) -> tuple[Recovery, str] | None:
        """The newest state that there is, and where it was found."""
        if self._parting and self._parting_is_newer():
            with self._or_warning():
                return self._parting.restore(), "the files that it last kept"
            self._parting = None
        if self._choice:
            with self._or_warning(insist=self._named is not None):
                return restore(self._learner, self._choice)[0], f"snapshot '{self._snapshot}'"
            self._choice = None
        is_new = self._parting is not None and not self._parting.written_at
        run = of_this_learner()
        if is_new and run and (other := self._learner.of_leader(lambda: _earlier_learner(run))):
            with self._or_warning():
                return PartingState(self._learner, run.parting_states, other).restore(), "an earlier launch"
        return None

    def restore_own(self) -> None:
        """A donor has no `own` objects to give, and an older position in the data is better than its start."""
        learner, choice = self._learner, self._choice
        with self._or_warning():
            if self._parting and self._parting_is_newer():
                self._parting.restore_own()
            elif choice and not self._named and choice["whose"] == learner.learner_id:
                with usable_on_all_ranks(learner, f"snapshot '{self._snapshot}' cannot be used"):
                    own = unpack(choice["folder"] / next(iter(choice["files"])))["own"]
                load_own(learner, own, "the snapshot", insist=False)

    def _parting_is_newer(self) -> bool:
        written_at = self._parting.written_at if self._parting and not self._named else 0.0
        return written_at > (self._snapshot_at if self._choice else 0.0)

    def _of_run(self, run: RunDirectory) -> tuple[str, float] | None:
        """The run's newest snapshot, if possible with this learner in it, and when it was taken."""
        origin = run.origin()
        if self._named and not origin:
            return None
        if self._named and origin and self._named.resolve() != origin.folder:
            self._learner.warn(
                "state-not-restored",
                f"snapshot '{self._named}' is not restored: the run went back to '{origin.folder}'",
            )
        found = []
        for order, folder in enumerate([*([origin.folder] if origin else []), *run.taken()]):
            with suppress(OSError, ValueError):  # the launcher may be removing it
                if members := read_index(folder)["learners"]:
                    found.append((self._learner.learner_id in members, order, str(folder), folder.stat().st_mtime))
        return max(found)[2:] if found else None

    @contextmanager
    def _or_warning(self, *, insist: bool = False) -> Iterator[None]:
        try:
            yield
        except UnusableError as error:
            if insist:
                raise
            self._learner.warn("state-not-restored", f"stored state is not restored: {error}")


def _earlier_learner(run: RunDirectory) -> str:
    """The last one that left its state before this launch, or "". It may be starting too, and so be no donor yet."""
    with suppress(OSError):
        began = (RunDirectory(run.path.parent) if run.is_of_a_joined_site else run).lock_file.stat().st_mtime
        copies = (copy for folder in run.parting_states.glob("*learner-*/") for copy in whole_copies(folder))
        found = ((copy.files[0].stat().st_mtime, copy.folder.parent.name) for copy in copies)
        return max((one for one in found if one[0] < began), default=(0, ""))[1]
    return ""
