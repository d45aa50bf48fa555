"""What the launcher passes on while a run trains: the sync interval to expect, storage errors and warnings."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator

from diloco._errors import counted
from diloco._shards import Status
from diloco._tools.forecast import Forecast, forecast_of

_WARNING = re.compile(r"\d\d:\d\d:\d\d diloco (WARNING|ERROR) \[syncer\] (?!waiting: )(.*)")  # the display has those
_CHOICE = re.compile(r"\d\d:\d\d:\d\d diloco (INFO) \[syncer\] (the preset now uses .*)")
_EXPECTED = re.compile(r"snapshot '.*' is not used: |snapshot \d+ is discarded: ")  # the launcher reports on these
_OF_LEARNER = re.compile(r"\d\d:\d\d:\d\d diloco (?:WARNING|ERROR) \[[^\]]*\] (.*)")
# Of a learner: what the launcher has caused, or reports in its own words. Any other warning may concern the model.
_ROUTINE = re.compile(
    r"has left the run|diloco launch replaces|the run's budget of|the run had ended before|no (syncer|shard)"
    r"|the .* is back$|(in lockstep, )?waiting for|optimizer state: received"
)
_OF_QUALITY = re.compile(  # Most of the syncer's warnings concern only speed and connections.
    r"same batches|equal contributions|diverges|trains with learning rate|frozen|^merge_overrides|progress is lost"
    r"|refused learner .* on fragment|this learner alone|different weights|is not what it was sent"
)
_IN_SUMMARY = 20
_AGAIN_S = 600.0
_CHANGE = 1.25  # of the interval, from which on it is stated again
_LASTS_S = 20.0


class Notices:
    def __init__(self) -> None:
        self._stated: Forecast | None = None
        self._held_at = 0.0  # when the stated forecast last held
        self._warned_at: dict[str, float] = {}
        self._kept: dict[str, tuple[str, list[str]]] = {}  # by kind, the first text and all who gave one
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

    def of_learner(self, learner: str, lines: Iterable[str], now: float) -> Iterator[str]:
        """The warnings among lines of a learner's log."""
        for text in (found[1] for found in map(_OF_LEARNER.search, lines) if found):
            if not _ROUTINE.match(text) and self._is_news(learner + _kind(text), now):
                self._keep(learner, text)
                yield f"{learner} warning: {text}"

    def warnings(self, shard: str, lines: Iterable[str], now: float) -> Iterator[str]:
        """Those among lines of a shard's log, and the preset's choices."""
        for found in filter(None, (_WARNING.fullmatch(line) or _CHOICE.fullmatch(line) for line in lines)):
            level, text = found.groups()
            if not _EXPECTED.match(text) and self._is_news(_kind(text), now):
                if _OF_QUALITY.search(text):
                    self._keep(shard, text)
                yield f"{shard} {level.lower()}: {text}"

    def summary(self) -> Iterator[str]:
        """Repeats the warnings that may concern the model, which have long scrolled away."""
        if self._kept:
            yield "These warnings may concern the model's quality:"
        for text, (first, *others) in list(self._kept.values())[:_IN_SUMMARY]:
            yield f"- {first}{' and ' + counted(len(others), 'other') if others else ''}: {text}"
        if len(self._kept) > _IN_SUMMARY:
            yield f"The logs have {len(self._kept) - _IN_SUMMARY} more."

    def _is_news(self, kind: str, now: float) -> bool:
        if news := now - self._warned_at.get(kind, -math.inf) > _AGAIN_S:
            self._warned_at[kind] = now
        return news

    def _keep(self, source: str, text: str) -> None:
        _, sources = self._kept.setdefault(_kind(text), (text, []))
        if source not in sources:
            sources.append(source)


def _kind(text: str) -> str:
    """A warning without its figures. Names in quotes keep their digits."""
    return re.sub(r"((?<!\w)'[^']*')|\d[\d.,e+-]*", r"\1", text)
