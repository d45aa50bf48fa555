"""Counts what a run has sent."""

from __future__ import annotations

from typing import Any

from torch import nn

import diloco


def bf16_bytes(model: nn.Module) -> int:
    return 2 * sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)


def _share(record: dict[str, Any]) -> float:
    """Returns about what entropy coding has left of the bytes."""
    return float(2 ** (-record.get("coarseness", 0) / 10))


def less_traffic(
    model: nn.Module, settings: dict[str, Any], merges: list[dict[str, Any]], learners: int, steps: float
) -> float:
    """Returns how many times less the rounds moved on a learner's link than the model in bf16 both ways each step.

    `merges` are the records of the event log, and `steps` is the mean over the learners.
    """
    plan = diloco.explain(model, **settings).fragments
    up = sum(plan[merge["fragment"]].up_bytes * _share(one) for merge in merges for one in merge["members"])
    down = sum(plan[merge["fragment"]].down_bytes * _share(merge) for merge in merges)
    return float(2 * bf16_bytes(model) * steps / (up / learners + down))
