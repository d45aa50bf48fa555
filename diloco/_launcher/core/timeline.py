"""Names timelines. A timeline is one history of a run's weights.

A name has the form NAME[-TIME][.NAME]. The time says when the run went back to a snapshot, and the second name marks a
take-over. By comparing two names, a site can tell whether a user has decided to replace the weights that it holds.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple


class Timeline(NamedTuple):
    name: str = ""
    awaits_weights: bool = False  # The state is lost, and only other sites can bring it back.


def choose_timeline(
    remembered: str, unused: str, unix_time: float, *, went_back: bool, has_state: bool, has_invited: bool
) -> Timeline:
    """Returns the timeline of a first site whose stored state names none.

    `remembered` is the timeline that is recorded with the site's keys, or "". `unused` is a fresh name.
    """
    if went_back:
        return Timeline(gone_back(unused, unix_time, remembered))
    if remembered and (has_state or has_invited):
        return Timeline(remembered, awaits_weights=not has_state)
    return Timeline(unused)


class TimelineGuard:
    """Keeps a joined site away from a syncer whose weights would replace trained ones, unless a user has decided so."""

    def __init__(self) -> None:
        self.timeline = self._trained_in = ""

    def accepts(self, timeline: str, is_trained: bool, kept: Iterable[str]) -> bool:
        """Whether the site may follow the syncer's `timeline`. `kept` are the timelines of its stored weights."""
        if timeline != self.timeline:
            if not all(follows(timeline, old) for old in [self._trained_in, *kept] if old):
                return False
            self.timeline, self._trained_in = timeline, ""
        if is_trained:
            self._trained_in = timeline
        return True


def gone_back(name: str, unix_time: float, before: str) -> str:
    return f"{name}-{max(int(unix_time), _went_back_at(before) + 1)}"


def taken_over(name: str, before: str) -> str:
    return f"{before.partition('.')[0]}.{name}"


def follows(new: str, old: str) -> bool:
    """Whether `new` is `old`, or replaces it by going back or by a take-over.

    Any take-over is accepted, because a site can reach it only through a new invitation.
    """
    was_taken_over = new.partition(".")[2] not in ("", old.partition(".")[2])
    return new == old or was_taken_over or _went_back_at(new) > _went_back_at(old)


def _went_back_at(timeline: str) -> int:
    digits = timeline.partition(".")[0].partition("-")[2]
    return int(digits[:20]) if digits.isdecimal() else 0
