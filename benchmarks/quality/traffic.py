"""Counts what a run has sent."""

from __future__ import annotations

from typing import Any

from torch import nn

import diloco


def bf16_bytes(model: nn.Module) -> int:
    return 2 * sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)


def less_traffic(
    model: nn.Module, settings: dict[str, Any], merges: list[dict[str, Any]], learners: int, steps: float
) -> float:
    """Returns how many times less the rounds moved on a learner's link than the model in bf16 both ways each step.

    `merges` are the records of the event log, and `steps` is the mean over the learners.
    """
    narrow = {"wire_dtype": "int2", "downlink_dtype": "int2"}
    plans = [diloco.explain(model, **settings | codecs).fragments for codecs in ({}, narrow)]
    up = sum(plans["narrow" in one][merge["fragment"]].up_bytes for merge in merges for one in merge["members"])
    down = sum(plans["narrow" in merge][merge["fragment"]].down_bytes for merge in merges)
    return float(2 * bf16_bytes(model) * steps / (up / learners + down))
