"""`recover=` of the Trainers."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

from diloco._base.config import launched
from diloco._model.state.schedules import SCHEDULED
from diloco._model.state.state import FrameworkState, Stateful
from diloco.data import ShareLoader
from diloco.learner import runtime_of
from diloco.optimizer import DiLoCoOptimizer


def scheduled_values(groups: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{key: copy.deepcopy(group[key]) for key in group.keys() & SCHEDULED} for group in groups]


def recover_unasked(
    optimizer: DiLoCoOptimizer, schedulers: Sequence[Stateful], data: Sequence[ShareLoader], patience_s: float
) -> None:
    """Recovers only the optimizer state and the data, which is the default under the launcher.

    The script keeps its steps and rates, since it may be a new stage of the run.
    """
    session, values = runtime_of(optimizer.learner).session, scheduled_values(optimizer.param_groups)
    if session.progress.steps:
        return
    step = optimizer.recover(data=data, patience_s=patience_s).step
    for group, own in zip(optimizer.param_groups, values, strict=True):
        group.update(own)
    if step and session.progress.trained_before and not all(hasattr(one, "_follows_the_run") for one in schedulers):
        session.warn(
            "schedule-restarts",
            "it starts again at step 0, so it repeats its whole schedule on the trained model. "
            "Pass recover=True to continue the steps and the schedule too",
        )


def save_framework_state(optimizer: DiLoCoOptimizer) -> None:
    """Stores what a Trainer knows of its checkpoints, so that a kill cannot outdate it. All ranks call it together."""
    runtime = runtime_of(optimizer.learner)
    names = [name for name, holder in runtime.replica.state.own.items() if isinstance(holder, FrameworkState)]
    if (checkpointer := runtime.closing.checkpointer) and names and not runtime.session.closed:
        checkpointer.save_own(names, wait=True)


def first_step(
    optimizer: DiLoCoOptimizer,
    schedulers: Sequence[Stateful],
    data: Sequence[ShareLoader],
    framework: Mapping[str, FrameworkState],
    resumed_at: int,
    patience_s: float,
) -> int:
    """Recovers the learner, and returns the step at which training goes on.

    One that has resumed from its Trainer's checkpoint asks no donor, and serves as one like any other. It keeps that
    state, unless the launcher has stored the state with which it ended.
    """
    shared = {f"scheduler {number}": scheduler for number, scheduler in enumerate(schedulers)}
    if resumed_at:
        runtime = runtime_of(optimizer.learner)
        runtime.resumed(resumed_at)  # a checkpoint from before it was a learner does not say
        runtime.replica.state.shared, runtime.replica.state.wants_donors = shared, False
        if not launched() or runtime.session.progress.steps:  # Unmerged steps come back only if it ended right there.
            return resumed_at
    return optimizer.recover(data=data, shared=shared, own=framework, patience_s=patience_s).step
