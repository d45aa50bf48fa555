"""`recover=True` of the Trainers."""

from __future__ import annotations

from collections.abc import Sequence

from diloco.data import ShareLoader
from diloco.learner import runtime_of
from diloco.optimizer import DiLoCoOptimizer
from diloco.recovery.state import Stateful


def first_step(
    optimizer: DiLoCoOptimizer,
    schedulers: Sequence[Stateful],
    data: Sequence[ShareLoader],
    resumed_at: int,
    patience_s: float,
) -> int:
    """Where training goes on. A learner that has resumed from a checkpoint takes nothing, and is a donor as any."""
    shared = {f"scheduler {number}": scheduler for number, scheduler in enumerate(schedulers)}
    if resumed_at == 0:
        return optimizer.recover(data=data, shared=shared, patience_s=patience_s).step
    runtime = runtime_of(optimizer.learner)
    runtime.context.state.shared = shared
    runtime.resumed(resumed_at)  # a checkpoint from before it was a learner does not say
    return resumed_at
