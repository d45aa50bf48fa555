"""What the launcher passes on while a run trains: the sync interval to expect, and the syncer's warnings."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator

from diloco._shards import Status
from diloco._tools.forecast import Forecast, forecast_of

_WARNING = re.compile(r"\d\d:\d\d:\d\d diloco (WARNING|ERROR) \[syncer\] (?!waiting: )(.*)")  # the display has those
_AGAIN_S = 600.0
_CHANGE = 1.25  # of the interval, from which on it is stated again
_LASTS_S = 20.0


class Notices:
    def __init__(self) -> None:
        self._stated: Forecast | None = None
        self._held_at = 0.0  # when the stated forecast last held
        self._warned_at: dict[str, float] = {}

    def interval(self, status: Status, now: float) -> Iterator[str]:
        """As soon as it is known, and again after a lasting change."""
        found, stated = forecast_of(status), self._stated
        if found is None or (stated and 1 / _CHANGE < found.steps / stated.steps < _CHANGE):
            self._held_at = now
        elif stated is None or now - self._held_at > max(_LASTS_S, stated.seconds):
            self._stated, self._held_at = found, now
            yield str(found)

    def warnings(self, shard: str, lines: Iterable[str], now: float) -> Iterator[str]:
        """Of lines of a shard's log. A warning that differs from a recent one only in its figures is left out."""
        for found in filter(None, map(_WARNING.fullmatch, lines)):
            level, text = found.groups()
            kind = re.sub(r"((?<!\w)'[^']*')|\d[\d.e+-]*", r"\1", text)  # names in quotes keep their digits
            if now - self._warned_at.get(kind, -math.inf) > _AGAIN_S:
                self._warned_at[kind] = now
                yield f"{shard} {level.lower()}: {text}"
