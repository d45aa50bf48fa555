"""What the launcher passes on while a run trains: the sync interval to expect, storage errors and warnings."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator

from diloco._shards import Status
from diloco._tools.forecast import Forecast, forecast_of

_WARNING = re.compile(r"\d\d:\d\d:\d\d diloco (WARNING|ERROR) \[syncer\] (?!waiting: )(.*)")  # the display has those
_EXPECTED = re.compile(r"snapshot '.*' is not used: |snapshot \d+ is discarded: ")  # the launcher reports on these
_OF_RECOVERY = re.compile(
    r"\[(?:[\w-]+\.)?learner-\d+\] (no donor .*|the restored .*|.* (?:is|are) not (?:restored|kept)\b.*)"
)
_AGAIN_S = 600.0
_CHANGE = 1.25  # of the interval, from which on it is stated again
_LASTS_S = 20.0


class Notices:
    def __init__(self) -> None:
        self._stated: Forecast | None = None
        self._held_at = 0.0  # when the stated forecast last held
        self._warned_at: dict[str, float] = {}
        self._storage_fails, self._storage_said_at = False, -math.inf

    def interval(self, status: Status, now: float) -> Iterator[str]:
        """As soon as it is known, and again after a lasting change."""
        found, stated = forecast_of(status), self._stated
        if found is None or (stated and 1 / _CHANGE < found.steps / stated.steps < _CHANGE):
            self._held_at = now
        elif stated is None or now - self._held_at > max(_LASTS_S, stated.seconds):
            self._stated, self._held_at = found, now
            yield str(found)

    def storage(self, status: Status, now: float) -> Iterator[str]:
        """This comes from the status, because the syncer's log may be on the full disk."""
        error = status["storage"]["error"]
        if error and now - self._storage_said_at > (_AGAIN_S if self._storage_fails else _LASTS_S):
            self._storage_fails, self._storage_said_at = True, now
            means = "No round ends" if status["storage"]["rounds_wait"] else "New weights are only in memory"
            yield f"Error: the weights are not being stored: {error}. {means} until you make room or repair the disk."
        elif self._storage_fails and not error:
            self._storage_fails = False
            yield "The weights are being stored again."

    def recovery(self, learner: str, lines: Iterable[str]) -> Iterator[str]:
        """Of lines of a learner's log: what it could not keep or restore. Its ranks may say the same."""
        for text in dict.fromkeys(found[1] for found in map(_OF_RECOVERY.search, lines) if found):
            yield f"{learner} warning: {text}"

    def warnings(self, shard: str, lines: Iterable[str], now: float) -> Iterator[str]:
        """Of lines of a shard's log. A warning that differs from a recent one only in its figures is left out."""
        for found in filter(None, map(_WARNING.fullmatch, lines)):
            level, text = found.groups()
            kind = re.sub(r"((?<!\w)'[^']*')|\d[\d.e+-]*", r"\1", text)  # names in quotes keep their digits
            if not _EXPECTED.match(text) and now - self._warned_at.get(kind, -math.inf) > _AGAIN_S:
                self._warned_at[kind] = now
                yield f"{shard} {level.lower()}: {text}"
