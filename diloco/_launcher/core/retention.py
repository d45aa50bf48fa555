"""Decides which snapshots are kept."""

from __future__ import annotations

from collections.abc import Sequence

_NEWEST = 3
_APART_S, _OLD_S = 8 * 3600.0, 20 * 3600.0
MOST_KEPT = _NEWEST + 4


def kept(times: Sequence[float], count: int | None, room: int = MOST_KEPT) -> set[int]:
    """Indices into `times`, which has the oldest first. With a `count` they are the last ones. Otherwise older ones
    stay too, eight hours apart, back to the first that is 20 hours old. With `room` for fewer, the recent ones
    before the last give way, and the others reach less far back."""
    marks: list[int] = []
    for index, time in enumerate([] if count else times):
        if not marks or time - times[marks[-1]] >= _APART_S:
            marks = [index] if times[-1] - time >= _OLD_S else [*marks, index]
    wanted = sorted({*marks, *range(len(times))[-(count or _NEWEST) :]})
    while not count and len(wanted) > room:
        recent = [index for index in wanted[:-1] if index not in marks]
        wanted.remove(recent[0] if recent and times[-1] - times[wanted[0]] < _APART_S * room else wanted[0])
    return set(wanted)
