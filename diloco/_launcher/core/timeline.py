"""The name of a history of the weights: NAME, with -TIME if the run has gone back, and .NAME if it was taken over.

From two names a site can tell whether a user has decided that its own weights are to be replaced.
"""

from __future__ import annotations


def gone_back(name: str, unix_time: float, before: str) -> str:
    return f"{name}-{max(int(unix_time), _went_back_at(before) + 1)}"


def taken_over(name: str, before: str) -> str:
    return f"{before.partition('.')[0]}.{name}"


def follows(new: str, old: str) -> bool:
    """A site reaches a syncer that has taken over only through a new invitation."""
    was_taken_over = new.partition(".")[2] not in ("", old.partition(".")[2])
    return new == old or was_taken_over or _went_back_at(new) > _went_back_at(old)


def _went_back_at(timeline: str) -> int:
    digits = timeline.partition(".")[0].partition("-")[2]
    return int(digits[:20]) if digits.isdecimal() else 0
