"""How the Trainers end a learner's training."""

from __future__ import annotations

from torch import nn

from diloco._base.arguments import seconds
from diloco._model.dtensor import reshard
from diloco.integrations._averages import Averages
from diloco.integrations._handle import LearnerHandle
from diloco.optimizer import DiLoCoOptimizer


def checked_limit(finish_s: float | None) -> float | None:
    return None if finish_s is None else seconds("finish_s", finish_s)


def finish(
    optimizer: DiLoCoOptimizer, model: nn.Module, finish_s: float | None, *, is_interrupted: bool = False
) -> None:
    """Waits until the learner's work is merged and the model has the global weights. A second call does nothing."""
    if optimizer.learner.closed:
        return
    for holder in LearnerHandle(optimizer).framework_states().values():
        holder.has_ended = not (is_interrupted or isinstance(holder, Averages))  # These belong to the weights.
    reshard(model)
    optimizer.close(finish_s, finish=True)
