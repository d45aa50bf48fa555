"""`recover=` of the Trainers."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

from diloco._model.state.schedules import SCHEDULED
from diloco._model.state.state import FrameworkState, Stateful
from diloco.data import ShareLoader
from diloco.integrations._handle import LearnerHandle
from diloco.optimizer import DiLoCoOptimizer


def scheduled_values(groups: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{key: copy.deepcopy(group[key]) for key in group.keys() & SCHEDULED} for group in groups]


def recover_unasked(
    optimizer: DiLoCoOptimizer, schedulers: Sequence[Stateful], data: Sequence[ShareLoader], patience_s: float
) -> None:
    """Recovers only the optimizer state and the data, which is the default under the launcher.

    The script keeps its steps and rates, since it may be a new stage of the run.
    """
    learner, values = LearnerHandle(optimizer), scheduled_values(optimizer.param_groups)
    if learner.steps:
        return
    step = optimizer.recover(data=data, patience_s=patience_s).step
    for group, own in zip(optimizer.param_groups, values, strict=True):
        group.update(own)
    if step and learner.has_trained_before and not all(hasattr(one, "_follows_the_run") for one in schedulers):
        learner.warn(
            "schedule-restarts",
            "it starts again at step 0, so it repeats its whole schedule on the trained model. "
            "Pass recover=True to continue the steps and the schedule too",
        )


def first_step(
    optimizer: DiLoCoOptimizer,
    schedulers: Sequence[Stateful],
    data: Sequence[ShareLoader],
    framework: Mapping[str, FrameworkState],
    resumed_at: int,
    patience_s: float,
) -> int:
    """Recovers the learner, and returns the step at which training goes on.

    If the Trainer has `resumed_at` a checkpoint, that state gives way to a donor's, and to a newer stored one.
    """
    shared = {f"scheduler {number}": scheduler for number, scheduler in enumerate(schedulers)}
    if resumed_at:
        learner = LearnerHandle(optimizer)
        learner.resume_at(resumed_at, shared)  # a checkpoint from before it was a learner does not say
        if learner.steps:  # Unmerged steps come back only if it ended right there, so no state is newer.
            return resumed_at
    return optimizer.recover(data=data, shared=shared, own=framework, patience_s=patience_s).step
