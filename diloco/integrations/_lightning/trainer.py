"""Reads and sets what Lightning's Trainer has no interface for."""

from __future__ import annotations

from typing import Any


def is_a(one: object, kind: str) -> bool:
    """Compares classes by name, because `lightning` and `pytorch_lightning` each have their own."""
    return any(base.__name__ == kind for base in type(one).__mro__)


def set_global_step(trainer: Any, step: int) -> None:
    """Moves the counters from which `global_step` is read, since that has no setter."""
    loop, skipped = trainer.fit_loop.epoch_loop, step - trainer.global_step
    loop._batches_that_stepped += skipped
    if trainer.lightning_module.automatic_optimization:
        steps = loop.automatic_optimization.optim_progress.optimizer.step.total
    else:
        steps = loop.manual_optimization.optim_step_progress.total
    steps.ready += skipped
    steps.completed += skipped


def data_ranks(trainer: Any) -> tuple[int, int]:
    place = trainer.distributed_sampler_kwargs or {"rank": 0, "num_replicas": 1}
    return place["rank"], place["num_replicas"]
