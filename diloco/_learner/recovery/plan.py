"""Ranks the sources of a learner's state by age, and so chooses one for each part. It uses no file, socket or clock."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import NamedTuple


class StoredLearner(NamedTuple):
    """The state of one learner, in a checkpoint of its own or in a snapshot. All fields are plain JSON."""

    path: str
    learner: str
    step: int
    version: Sequence[int]  # the weights' epoch and outer steps
    of_this_timeline: bool = True
    of_this_launch: bool = False
    has_optimizer: bool = True  # Otherwise it has at most own objects.
    is_current: bool = False  # whether it is the learner's newest state, with no training since
    is_snapshot: bool = False
    is_named: bool = False  # whether the script has asked for this snapshot
    has_objects: bool = True
    step_offset: int | None = None  # the script's step minus the steps that the run counts for that learner
    scheduler_steps: Mapping[str, int] = {}  # by the name of the shared object


class Live(enum.Enum):
    """The sources of state that are not on a disk."""

    DONORS = enum.auto()
    SCRIPT = enum.auto()  # The state stays as the script has made or loaded it.


Source = StoredLearner | Live


class Need(enum.Enum):
    """What a learner needs from donors, which decides how long it waits for one."""

    SCHEDULE = enum.auto()
    NEWER_STATE = enum.auto()  # It has an older one to fall back on.
    ANY_STATE = enum.auto()


class Situation(NamedTuple):
    """All facts on which plan_restore() decides."""

    learner: str
    stored: Sequence[StoredLearner] = ()  # Of two equally new states, the earlier in this list wins.
    run_is_new: bool = False
    resumed_at: int = 0  # the step of a checkpoint that the script's framework has loaded
    loaded_at: int = 0  # the step of a `state_dict()` that the script has loaded, which has no own objects
    may_have_donors: bool = True
    donors_are_far: bool = False  # whether the moments of all would cross a slow link

    @property
    def begins_run(self) -> bool:
        """Whether the run has not trained yet, and does not come from a snapshot."""
        return self.run_is_new and not any(one.is_snapshot for one in self.stored)

    def is_before_load(self, stored: StoredLearner) -> bool:
        """Returns whether the script has loaded a newer optimizer state than this one."""
        return stored.has_optimizer and stored.step < self.loaded_at


class RestorePlan(NamedTuple):
    """The source of each part of a learner's state."""

    optimizer: Source
    schedule: Source  # The step and the `shared` objects come with it.
    own: Sequence[StoredLearner]  # Each `own` object comes from the first of these that has it.


class _Age(enum.IntEnum):
    """The classes of sources, the youngest first."""

    CURRENT = enum.auto()  # The learner has not trained since it stored this state.
    OF_A_NEW_RUN = enum.auto()  # Nobody has trained yet, so the script's state is as new as any.
    OF_DONORS = enum.auto()
    NAMED = enum.auto()  # The script has asked for this snapshot.
    STORED = enum.auto()
    OF_FAR_DONORS = enum.auto()  # Their moments take so long that any stored state is better.
    OF_THE_SCRIPT = enum.auto()
    OUTDATED = enum.auto()  # The script has loaded a newer state.


def rank_sources(situation: Situation) -> list[Source]:
    """Returns all sources of state, the youngest first."""

    def age(source: Source) -> _Age:
        if source is Live.DONORS:
            return _Age.OF_FAR_DONORS if situation.donors_are_far else _Age.OF_DONORS
        if source is Live.SCRIPT:
            return _Age.OF_A_NEW_RUN if situation.begins_run else _Age.OF_THE_SCRIPT
        if source.is_current:
            return _Age.CURRENT
        if situation.is_before_load(source) or 0 < situation.resumed_at >= source.step:
            return _Age.OUTDATED
        return _Age.NAMED if source.is_named else _Age.STORED

    sources: list[Source] = [*_newest_first(situation), *[Live.DONORS] * situation.may_have_donors, Live.SCRIPT]
    return sorted(sources, key=age)


def plan_restore(situation: Situation) -> RestorePlan:
    """Takes each part of the state from the youngest source that has it.

    If a source fails, the caller takes it out of the situation and asks again.
    """
    best = next(one for one in rank_sources(situation) if isinstance(one, Live) or one.has_optimizer)
    own = [one for one in _newest_first(situation) if one.learner == situation.learner and one.has_objects]
    own = [one for one in own if one.step >= situation.resumed_at]
    if isinstance(best, Live):
        # A job script may go on naming a snapshot that is long outdated.
        return RestorePlan(best, best, [] if situation.begins_run else [one for one in own if not one.is_named])
    if best.is_current and best.is_snapshot:
        return RestorePlan(best, best, [best])
    # Far donors still give the newest schedule, which is small.
    schedule = Live.DONORS if situation.may_have_donors and not best.is_current else best
    if best.is_named:
        return RestorePlan(best, schedule, [one for one in own if one.is_named or not one.has_optimizer])
    return RestorePlan(best, schedule, [one for one in own if not one.is_named])


def need_of(plan: RestorePlan, situation: Situation) -> Need:
    if plan.optimizer is not Live.DONORS:
        return Need.SCHEDULE
    has_state = situation.resumed_at or any(one.has_optimizer for one in situation.stored)
    return Need.NEWER_STATE if has_state else Need.ANY_STATE


def last_known_step(situation: Situation) -> StoredLearner | None:
    """Returns the checkpoint with the step of a learner that was killed before it stored a newer optimizer state.

    It returns None if there is such a state. Where that did not fit the script, it belongs to an earlier stage of
    training, whose step count the script does not continue.
    """
    before_script = takewhile(lambda one: one is not Live.SCRIPT, rank_sources(situation))
    newer = [one for one in before_script if isinstance(one, StoredLearner)]
    if situation.run_is_new or any(one.has_optimizer for one in newer):
        return None
    return next((one for one in newer if one.learner == situation.learner), None)


def _newest_first(situation: Situation) -> list[StoredLearner]:
    """Sorts the stored states: the learner's own before those of others, and then the newest.

    Age goes by the timeline, then by the version of the weights, and only then by the learner's step, because that step
    can go back when a learner takes a donor's.
    """

    def recency(one: StoredLearner) -> tuple[object, ...]:
        return one.learner == situation.learner, one.is_current, one.of_this_timeline, list(one.version), one.step

    # Another learner that has ended in this launch may be at the end of its loop, where this one would do nothing.
    usable = [one for one in situation.stored if one.learner == situation.learner or not one.of_this_launch]
    return sorted(usable, key=recency, reverse=True)


def run_version(versions: Sequence[Sequence[int]]) -> list[int]:
    """Combines the fragments' versions into one [epoch, outer steps], which rises as the run goes on."""
    return [max((epoch for epoch, _ in versions), default=0), sum(steps for _, steps in versions)]
