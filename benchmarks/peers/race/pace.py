"""Pads the compute of every step to a fixed time, which stands for an accelerator, and checks that it was kept."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

LATE = 1.25  # A step is late if its compute took this many times its nominal time.
MOST_LATE_SHARE = 0.02
MOST_MEAN_ERROR = 0.01


class Pace:
    """A step alternates between compute, which hold() ends, and communication, which resume() ends.

    The time by which one step overruns, mostly a late wake-up, is taken off the next step's padding.
    """

    def __init__(
        self, step_s: float, now: Callable[[], float] = time.monotonic, sleep: Callable[[float], None] = time.sleep
    ) -> None:
        self._step_s, self._now, self._sleep = step_s, now, sleep
        self._steps = self._late = 0
        self._compute_s = self._blocked_s = 0.0
        self._since = now()

    def start(self) -> None:
        self._since = self._now()

    def hold(self) -> None:
        self._steps += 1
        self._sleep(max(0.0, self._steps * self._step_s - self._compute_s - (self._now() - self._since)))
        took = self._lap()
        self._compute_s += took
        self._late += took > LATE * self._step_s

    def resume(self) -> None:
        self._blocked_s += self._lap()

    def _lap(self) -> float:
        before, self._since = self._since, self._now()
        return self._since - before

    def summary(self) -> dict[str, float]:
        return {
            "steps": self._steps,
            "nominal_step_s": self._step_s,
            "step_s": self._compute_s / self._steps,
            "late_share": self._late / self._steps,
            "blocked_share": self._blocked_s / (self._blocked_s + self._compute_s),
        }


def missed(summary: Mapping[str, float]) -> str:
    """How a learner missed its pace, or "" if it kept it."""
    if abs(summary["step_s"] / summary["nominal_step_s"] - 1) > MOST_MEAN_ERROR:
        return f"a step took {1e3 * summary['step_s']:.1f} ms instead of {1e3 * summary['nominal_step_s']:.1f} ms"
    if summary["late_share"] > MOST_LATE_SHARE:
        return f"{100 * summary['late_share']:.1f} % of the steps were late"
    return ""
