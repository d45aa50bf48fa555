"""`recover=` of the Trainers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from diloco._loop.handle import FrameworkState, LearnerHandle, Stateful
from diloco.data import ShareLoader
from diloco.optimizer import DiLoCoOptimizer


def note_option(optimizer: DiLoCoOptimizer, recover: bool | None) -> None:
    """Tells the learner of `recover=False`, so that it only warns of a schedule that begins again."""
    if recover is False:
        LearnerHandle(optimizer).describe("recover", "False")


def first_step(
    optimizer: DiLoCoOptimizer,
    schedulers: Sequence[Stateful],
    data: Sequence[ShareLoader],
    framework: Mapping[str, FrameworkState],
    resumed_at: int,
    patience_s: float | None,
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
