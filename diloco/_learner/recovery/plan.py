"""Chooses where each part of a learner's state comes from. It uses no file, socket or clock."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import NamedTuple


class StoredLearner(NamedTuple):
    """The state of one learner, in a checkpoint of its own or in a snapshot. All fields are plain JSON."""

    path: str
    learner: str
    step: int
    version: Sequence[int] | None = None  # the weights' epoch and outer steps, which release 0.3.0 did not record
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
    may_have_donors: bool = True
    donors_are_far: bool = False  # whether the moments of all would cross a slow link

    def outranks_script(self, stored: StoredLearner) -> bool:
        """Returns whether a stored state is newer than the one that the script has."""
        return not self.resumed_at or stored.step > self.resumed_at


class RestorePlan(NamedTuple):
    """The source of each part of a learner's state."""

    optimizer: Source
    schedule: Source  # The step and the `shared` objects come with it.
    own: Sequence[StoredLearner]  # Each `own` object comes from the first of these that has it.


def plan_restore(situation: Situation) -> RestorePlan:
    """Returns the best source for each part of the state.

    A stored state with no training since comes first. A new run needs nothing. Otherwise donors come before an older
    stored state, unless they are all far. A checkpoint that the script has loaded is such an older state, and
    ranks by its step. If a source fails, the caller takes it out of the situation and asks again.
    """
    stored = _ranked(situation)
    optimizers = [one for one in stored if one.has_optimizer]
    own = [one for one in stored if one.learner == situation.learner and one.step >= situation.resumed_at]
    own = [one for one in own if one.has_objects]

    def plan(optimizer: Source, schedule: Source) -> RestorePlan:
        if isinstance(optimizer, StoredLearner) and optimizer.is_named:
            return RestorePlan(optimizer, schedule, [one for one in own if one.is_named or not one.has_optimizer])
        # A job script may go on naming a snapshot that is long outdated.
        return RestorePlan(optimizer, schedule, [one for one in own if not one.is_named])

    if current := next((one for one in optimizers if one.is_current), None):
        return RestorePlan(current, current, [current]) if current.is_snapshot else plan(current, current)
    if situation.run_is_new and not any(one.is_snapshot for one in stored):
        return RestorePlan(Live.SCRIPT, Live.SCRIPT, [])
    older = max(filter(situation.outranks_script, optimizers), key=lambda one: one.is_named, default=None)
    if not situation.may_have_donors:
        return plan(older or Live.SCRIPT, older or Live.SCRIPT)
    if situation.donors_are_far and older:
        return plan(older, Live.DONORS)  # Only the schedule crosses the slow link.
    return plan(Live.DONORS, Live.DONORS)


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
    newer = list(filter(situation.outranks_script, _ranked(situation)))
    if situation.run_is_new or any(one.has_optimizer for one in newer):
        return None
    return next((one for one in newer if one.learner == situation.learner), None)


def _ranked(situation: Situation) -> list[StoredLearner]:
    """Sorts the stored states, best first: the learner's own before those of others, and then the newest.

    Age goes by the timeline, then by the version of the weights, and only then by the learner's step, because that step
    can go back when a learner takes a donor's.
    """
    own = [one for one in situation.stored if one.learner == situation.learner]
    # Another learner that has ended in this launch may be at the end of its loop, where this one would do nothing.
    others = [one for one in situation.stored if one not in own and not one.of_this_launch]
    return _newest_first(own) + _newest_first(others)


def _newest_first(stored: list[StoredLearner]) -> list[StoredLearner]:
    has_versions = all(one.version for one in stored)

    def rank(one: StoredLearner) -> tuple[object, ...]:
        return one.is_current, one.of_this_timeline, has_versions and one.version, one.step

    return sorted(stored, key=rank, reverse=True)


def run_version(versions: Sequence[Sequence[int]]) -> list[int]:
    """Combines the fragments' versions into one [epoch, outer steps], which rises as the run goes on."""
    return [max((epoch for epoch, _ in versions), default=0), sum(steps for _, steps in versions)]
