"""Several things timed in turn, so that all of them see the same machine: memory of shared machines changes its speed
for minutes at a time, and only a ratio of one turn means anything."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping

Seconds = dict[str, list[float]]


def in_turn(runs: Mapping[str, Callable[[], float]], turns: int) -> Seconds:
    """Calls all runs once to warm up, and then `turns` times in order. Each returns the seconds that it took."""
    for run in runs.values():
        run()
    seconds: Seconds = {name: [] for name in runs}
    for _ in range(turns):
        for name, run in runs.items():
            seconds[name].append(run())
    return seconds


def ratios(over: list[float], under: list[float], scale: float = 1.0) -> tuple[float, float, float]:
    """Returns the least, median and largest ratio of the turns, times `scale`."""
    return spread([scale * a / b for a, b in zip(over, under, strict=True)])


def spread(values: list[float]) -> tuple[float, float, float]:
    return min(values), statistics.median(values), max(values)
