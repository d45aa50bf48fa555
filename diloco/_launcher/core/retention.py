"""Decides which snapshots are kept."""

from __future__ import annotations

from collections.abc import Sequence

_NEWEST = 3
_APART_S, _OLD_S = 8 * 3600.0, 20 * 3600.0
MOST_KEPT = _NEWEST + 4


def kept(times: Sequence[float], count: int | None, room: int = MOST_KEPT) -> set[int]:
    """Returns the indices of the snapshots to keep, given their `times` from oldest to newest.

    With a `count`, it keeps that many of the newest. Otherwise it keeps the newest three, and older ones at least eight
    hours apart, back to one that is 20 hours old. If those exceed `room`, it drops recent ones and the oldest ones, but
    never the newest.
    """
    marks: list[int] = []
    for index, time in enumerate([] if count else times):
        if not marks or time - times[marks[-1]] >= _APART_S:
            marks = [index] if times[-1] - time >= _OLD_S else [*marks, index]
    wanted = sorted({*marks, *range(len(times))[-(count or _NEWEST) :]})
    while not count and len(wanted) > room:
        recent = [index for index in wanted[:-1] if index not in marks]
        wanted.remove(recent[0] if recent and times[-1] - times[wanted[0]] < _APART_S * room else wanted[0])
    return set(wanted)
