"""Loads the parts of a learner's state from a checkpoint or a snapshot. The ranks of an island do it together."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import wait
from contextlib import contextmanager
from typing import Any

from diloco._base.errors import Warn, counted
from diloco._base.interruptible import started
from diloco._checkpoint.manifest import OPTIMIZER, OWN, SCHEDULE, Object
from diloco._learner.parts.ranks import Ranks
from diloco._learner.recovery.candidates import warn_of_unusable
from diloco._learner.recovery.contents import Contents, contents_of
from diloco._learner.recovery.plan import StoredLearner
from diloco._learner.recovery.positions import KeptPosition
from diloco._learner.recovery.rounded import widened
from diloco._model.state.placing import placed_like
from diloco._model.state.schedules import step_counter
from diloco._model.state.serialise import joined
from diloco._model.state.state import FrameworkState, Moments, State, has_nan

_ADOPT_EVERY_S = 1.0


class UnusableError(ValueError):
    """A source cannot be used. All ranks raise it together, before they have loaded anything from it."""

    def __init__(self, text: str, source: StoredLearner, is_intact: bool) -> None:
        super().__init__(text)
        self.source, self._is_intact = source, is_intact

    def rules_out(self, other: StoredLearner) -> bool:
        """Returns whether this error also disqualifies another source.

        If an intact source does not fit the script, the script has changed since. The snapshots are then from before
        that change too.
        """
        return other == self.source or (self._is_intact and other.is_snapshot and not other.is_named)


def place_of(source: StoredLearner) -> str:
    return f"{'snapshot' if source.is_snapshot else 'checkpoint'} '{source.path}'"


class StateLoader:
    """Verifies the objects of stored sources, and loads them into a state."""

    def __init__(self, state: State, ranks: Ranks, warn: Warn, adopt: Callable[[], object]) -> None:
        self._state, self._warn, self._adopt = state, warn, adopt
        self._ranks, self._rank = ranks, ranks.rank
        self._verified: set[Object] = set()

    def load_optimizer(self, source: StoredLearner) -> dict[str, Any]:
        """Loads the moments, and returns the schedule that belongs to them. Raises UnusableError."""
        state = self._state
        with self._on_all_ranks(source):
            contents = self._open(source, {OPTIMIZER, SCHEDULE})
            first = contents.closest_rank(self._rank, self._ranks.size)
            parts, schedule = contents.parts(state.outline()["shared"]), contents.schedule(first)
        with self._on_all_ranks(source, is_intact=True):
            moments = self._own_share(parts[first:] + parts[:first])  # Where replicas differ, the first one counts.
        with self._on_all_ranks(source):
            if not source.is_named and has_nan(moments):
                raise ValueError("its optimizer state contains NaN")
        state.copies.expect([name for part in parts for name in part["outline"]["masters"]])
        state.load_moments(moments)
        if shortfall := state.shortfall(moments):
            self._warn("state-not-restored", shortfall)
        return schedule

    def load_schedule(self, source: StoredLearner, schedule: dict[str, Any]) -> None:
        self._state.load_schedule(schedule)
        # A checkpoint may be from inside a step, before the script had called its schedulers.
        for holder in () if source.is_snapshot else self._state.shared.values():
            if (scheduler := step_counter(holder)) and 0 < scheduler.last_epoch == source.step - 1:
                scheduler.step()

    def load_own(self, sources: Sequence[StoredLearner], wanted: Collection[str]) -> None:
        """Gives each wanted own object its state from the first source that has it for all ranks."""
        waiting, faults = {name: one for name, one in self._state.own.items() if name in wanted}, {}
        for source in sources:
            if not (names := self._ranks.union(waiting)):
                break
            try:
                with self._on_all_ranks(source):
                    saved, ranks = self._open(source, {OWN, *(OWN + name for name in names)}).own(self._rank, names)
            except UnusableError as error:
                warn_of_unusable(self._warn, error)
                continue
            lacking = self._ranks.union(waiting.keys() - saved.keys())
            for name, holder in list(waiting.items()):
                is_ours = isinstance(holder, KeptPosition | FrameworkState)  # These load on any number of ranks.
                if name not in lacking and (is_ours or ranks == self._ranks.size):
                    self._load_one(name, saved[name], source)
                    del waiting[name]
                elif not is_ours:
                    why = f"the learner had {counted(ranks, 'rank')} then"
                    faults[name] = source, why if ranks != self._ranks.size else "nothing was saved under that name"
            if source.is_snapshot:
                break  # Older snapshots would take long to verify, and have no other objects.
        for name in waiting.keys() & faults.keys():
            self._warn_of_own(name, *faults[name])

    def _load_one(self, name: str, saved: Any, source: StoredLearner) -> None:
        holder = self._state.own[name]
        try:
            holder.load_state_dict(
                saved if isinstance(holder, KeptPosition) else placed_like(saved, holder.state_dict())
            )
        except Exception as error:  # of the script's own class
            if source.is_named:
                raise
            self._warn_of_own(name, source, error)

    def _warn_of_own(self, name: str, source: StoredLearner, why: object) -> None:
        self._warn("state-not-restored", f"'{name}' is not restored from {place_of(source)}: {why}")

    def _open(self, source: StoredLearner, names: Collection[str]) -> Contents:
        """Opens and verifies a source, which can take minutes.

        It keeps adopting new versions meanwhile, because a learner that misses a delta must download the whole
        fragment.
        """
        reading = started(lambda: self._verify(source, names))
        while any(self._ranks.gather(not wait([reading], _ADOPT_EVERY_S).done)):
            self._adopt()
        return reading.result()

    def _verify(self, source: StoredLearner, names: Collection[str]) -> Contents:
        """Reads the manifests, and verifies this rank's share of the objects that have these names."""
        contents = contents_of(source)
        for name in names:
            for one in contents.checkpoint.objects(name)[self._rank :: self._ranks.size]:
                if one not in self._verified and (fault := one.fault()):
                    raise ValueError(fault)
                self._verified.add(one)
        return contents

    def _own_share(self, parts: list[dict[str, Any]]) -> Moments:
        """Returns what this rank holds of the moments. Raises ValueError if they do not fit."""
        self._state.check_outline(parts[0]["outline"])
        moments: Moments = {}
        for name in (parameter.name for parameter in self._state.parameters):  # one whole tensor at a time
            if (found := joined([part["moments"].get(name) for part in parts])) is not None:
                rounded = {key for part in parts for key in part.get("rounded", {}).get(name, ())}
                moments |= self._state.fitted({name: widened(found, rounded)})
        return moments

    @contextmanager
    def _on_all_ranks(self, source: StoredLearner, *, is_intact: bool = False) -> Iterator[None]:
        """Turns an error of any rank into an UnusableError on all."""
        fault = ""
        try:
            yield
        except (OSError, ValueError, LookupError) as error:
            verdict = "does not fit" if is_intact else "cannot be used"
            fault = f"learner '{source.learner}' of {place_of(source)} {verdict}: {error}"
        for text in filter(None, self._ranks.gather(fault)):
            raise UnusableError(text, source, is_intact)
