"""Measures how long something has lasted, by the time that the machine is given."""

from __future__ import annotations

import math
from collections.abc import Callable


class Timer:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock, self._started_at = clock, math.inf
        self._before_s = 0.0  # its time before a pause

    @property
    def elapsed_s(self) -> float:
        """The time since its start. It is minus infinity while the timer does not run, and so below any limit."""
        return self._before_s + self._clock() - self._started_at

    @property
    def is_running(self) -> bool:
        return self._started_at < math.inf

    def start(self) -> None:
        """Starts it, unless it is running already."""
        self._started_at = min(self._started_at, self._clock())

    def stop(self) -> None:
        self._started_at, self._before_s = math.inf, 0.0

    def pause(self) -> None:
        """Stops it so that the next start goes on from its present time."""
        self._started_at, self._before_s = math.inf, max(self._before_s, self.elapsed_s)

    def restart(self) -> None:
        self.stop()
        self.start()

    def run_while(self, holds: bool) -> None:
        self.start() if holds else self.stop()
