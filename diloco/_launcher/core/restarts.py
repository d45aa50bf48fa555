"""How often, and how soon, a process of the run is restarted."""

from __future__ import annotations

IN_A_ROW = 3
HEALTHY_S = 60.0
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.5, 30.0


class Restarts:
    """With `most`, all of them count. Without it, a life that has worked for a while ends a row of failures."""

    def __init__(self, most: int | None) -> None:
        self._most = most
        self._total = self._in_a_row = 0
        self._first_work_at: float | None = None
        self._worked_s = self._progress = 0.0

    @property
    def limit(self) -> int:
        return IN_A_ROW if self._most is None else self._most

    def note(self, progress: float, now: float) -> None:
        """`progress` grows from 0 while the process works. The time in which it starts or hangs does not count."""
        if progress > self._progress:
            self._first_work_at = now if self._first_work_at is None else self._first_work_at
            self._progress, self._worked_s = progress, now - self._first_work_at

    def take(self, *, always_counts: bool = False) -> float | None:
        """After a failure: the pause before the next start, or None if no restart is left."""
        if self._progress and self._worked_s >= HEALTHY_S and not always_counts:
            self._in_a_row = 0
        self._first_work_at, self._worked_s, self._progress = None, 0.0, 0.0
        if self._used >= self.limit:
            return None
        self._total, self._in_a_row = self._total + 1, self._in_a_row + 1
        return min(_LONGEST_PAUSE_S, _FIRST_PAUSE_S * 4.0 ** min(self._in_a_row - 1, 10))

    @property
    def _used(self) -> int:
        return self._in_a_row if self._most is None else self._total

    def __str__(self) -> str:
        return f"restart {self._used} of {self.limit}" + (" in a row" if self._most is None else "")
