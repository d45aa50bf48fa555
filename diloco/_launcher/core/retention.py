"""Decides which snapshots are kept."""

from __future__ import annotations

from collections.abc import Sequence

_NEWEST = 3
_APART_S, _OLD_S = 8 * 3600.0, 20 * 3600.0
MOST_KEPT = _NEWEST + 4


def kept(times: Sequence[float], count: int | None) -> set[int]:
    """Indices into `times`, which has the oldest first. With a `count` they are the last ones. Otherwise older ones
    stay too, eight hours apart, back to the first that is 20 hours old."""
    marks: list[int] = []
    for index, time in enumerate([] if count else times):
        if not marks or time - times[marks[-1]] >= _APART_S:
            marks = [index] if times[-1] - time >= _OLD_S else [*marks, index]
    return {*marks, *range(len(times))[-(count or _NEWEST) :]}
