"""Loads a learner's state from a snapshot or a parting state. The ranks of an island do it together."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from diloco._errors import counted
from diloco._learner.context import LearnerContext
from diloco.recovery.parcel import joined, unpack
from diloco.recovery.placing import placed_like
from diloco.recovery.positions import KeptPosition
from diloco.recovery.state import Moments


class UnusableError(ValueError):
    """All ranks raise it, and nothing has been changed."""


@contextmanager
def usable_on_all_ranks(learner: LearnerContext, otherwise: str) -> Iterator[None]:
    """A ValueError of any rank becomes an UnusableError whose text begins with `otherwise`."""
    fault = ""
    try:
        yield
    except ValueError as error:
        fault = f"{otherwise}: {error}"
    for found in filter(None, learner.gather(fault)):
        raise UnusableError(found)


def moments_in(learner: LearnerContext, parts: list[dict[str, Any]]) -> Moments:
    """What this rank holds of them. ValueError if they do not fit."""
    state = learner.state
    state.check_outline(parts[0]["outline"])
    moments: Moments = {}
    for name in (parameter.name for parameter in state.parameters):  # one whole tensor at a time
        if (found := joined([part["moments"].get(name) for part in parts])) is not None:
            moments |= state.fitted({name: found})
    return moments


def load_optimizer(
    learner: LearnerContext, parts: list[dict[str, Any]], moments: Moments, schedule: dict[str, Any]
) -> None:
    state = learner.state
    learner.weights.copies.expect([name for part in parts for name in part["outline"].get("masters", ())])
    state.load_moments(moments)
    if shortfall := state.shortfall(moments):
        learner.warn("state-not-restored", shortfall)
    state.load_schedule(schedule)


def load_own(learner: LearnerContext, ranks: list[bytes], source: str, *, insist: bool) -> None:
    """With `insist`, it is an error if an object rejects its state."""
    saved = unpack(ranks[learner.rank % len(ranks)]) if ranks else {}
    for name, holder in learner.state.own.items():
        if isinstance(holder, KeptPosition):
            holder.load_state_dict(saved.get(name))
        elif name in learner.state.restored:
            continue
        elif name in saved and len(ranks) == learner.ranks:
            load_states(learner, {name: saved[name]}, source, insist=insist)
        else:
            why = f"the learner had {counted(len(ranks), 'rank')} then"
            if len(ranks) == learner.ranks:
                why = "nothing was saved under that name"
            learner.warn("state-not-restored", f"'{name}' is not restored from {source}: {why}")


def load_states(learner: LearnerContext, states: dict[str, Any], source: str, *, insist: bool) -> None:
    for name, state in states.items():
        try:
            holder = learner.state.own[name]
            holder.load_state_dict(placed_like(state, holder.state_dict()))
        except Exception as error:  # of the script's own class
            if insist:
                raise
            learner.warn("state-not-restored", f"'{name}' is not restored from {source}: {error}")
