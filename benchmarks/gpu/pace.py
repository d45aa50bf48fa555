"""Gives learners that share a GPU the steady steps of learners that have one each."""

from __future__ import annotations

import time


class Pace:
    """Without it, a learner would speed up whenever the others are away. Time that a step has lost is not made up."""

    def __init__(self, step_s: float) -> None:
        self._step_s, self._last = step_s, time.monotonic()

    def wait(self) -> None:
        time.sleep(max(0.0, self._last + self._step_s - time.monotonic()))
        self._last = time.monotonic()
