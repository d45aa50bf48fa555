"""Lines for people who watch a training run."""

from __future__ import annotations

import resource
import time
from collections.abc import Mapping
from typing import Any

import torch


class Console:
    """Formats one progress line per call.

    `step:   20  loss:  2.3145  tps: 12,345  memory:  0.41GiB  merged:   12  goodput: 98.7%`

    `tps` is tokens per second since the last line. `memory` is the peak of the GPU, or of the process if there is none.
    `merged` counts this learner's merged contributions. `goodput` is the share of wall time spent on training whose
    tokens were not discarded.
    """

    def __init__(self) -> None:
        self._tokens = 0
        self._at = time.perf_counter()

    def line(self, step: int, loss: float, stats: Mapping[str, Any]) -> str:
        """Returns the line for the current `optimizer.stats()`."""
        now = time.perf_counter()
        speed = (stats["tokens"] - self._tokens) / max(now - self._at, 1e-9)
        self._tokens, self._at = stats["tokens"], now
        goodput = stats["goodput"]
        return (
            f"step: {step:4d}  loss: {loss:7.4f}  tps: {speed:,.0f}  memory: {_memory_gib():5.2f}GiB  "
            f"merged: {stats['contributions_merged']:4d}  "
            f"goodput: {100 * goodput['compute_s'] / (goodput['wall_s'] or 1.0):.1f}%"
        )


def _memory_gib() -> float:
    if torch.cuda.is_available():
        return torch.cuda.max_memory_reserved() / (1 << 30)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (1 << 20)
