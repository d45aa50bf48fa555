"""Decides when a wait ends because the other side has stopped making progress. It reads no clock."""

from __future__ import annotations

import math

# It stands for a time limit that nobody has set, and passes unchanged through commands and between ranks.
WHILE_PROGRESSING_S = 999_999
RECOVERY_S = 30.0  # for a syncer or a donor that makes no progress
PAUSE_S = 600.0  # for which a script may evaluate or write a checkpoint between two steps
PACES = 4  # A learner acts at its steps, and needs up to three to answer or to leave.


class Patience:
    """Runs out after `least_s` without progress, or after four times the other side's pace if that is longer.

    The pace is the longest interval between two signs of progress so far, or a longer one that the caller knows of.
    """

    def __init__(self, least_s: float) -> None:
        self._least_s, self._pace_s, self._longest_s = least_s, 0.0, 0.0
        self._progress: object = None
        self._since = math.inf

    @property
    def limit_s(self) -> float:
        return max(self._least_s, PACES * self._pace_s)

    def lasts(self, now: float, progress: object = None, pace_s: float = 0.0) -> bool:
        """Returns whether to go on waiting. `progress` is any value that changes when the other side gets further."""
        if progress != self._progress or self._since == math.inf:
            self._longest_s = max(self._longest_s, now - self._since)
            self._progress, self._since = progress, now
        self._pace_s = max(self._longest_s, pace_s)
        return now - self._since < self.limit_s
