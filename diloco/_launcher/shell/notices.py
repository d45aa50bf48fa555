"""What the launcher passes on while a run trains: the inner scale, storage errors and warnings."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Iterator

from diloco._base.display.inner_scale import inner_scale_text
from diloco._base.errors import coded, counted
from diloco._base.light import light
from diloco._base.shard_status import Status
from diloco._launcher.core.view import View

# A progress bar may stand before a line.
_LINE = re.compile(r"\d\d:\d\d:\d\d diloco (?P<level>[A-Z]+) \[[^\]]*\] (?P<text>.*?(?: \[(?P<code>[a-z-]+)\])?)$")
_ANY_OF_OURS = re.compile(r"(\d\d:\d\d:\d\d diloco [A-Z]+ \[|diloco launch: |--- \S+ \S+ diloco launch starts ).*\n")
_KINDS = {info.name: info.kind for info in light.codes_table()}
_OF_AN_ENDING = ("[work-not-delivered]", "[error-at-exit]")
_OF_A_WAIT = ("long-wait", "state-arriving")
_IN_SUMMARY = 20
_AGAIN_S = 600.0
_LASTS_S = 20.0


class Notices:
    def __init__(self) -> None:
        self._has_stated_scale = False
        self._warned_at: dict[str, float] = {}
        self._kept: dict[str, tuple[str, list[str]]] = {}  # by gist, the first text and all who gave one
        self._held: dict[str, list[str]] = {}  # lines of a learner that is ending
        self._storage_fails, self._storage_said_at = False, -math.inf

    def inner_scale(self, status: Status, own: Collection[str]) -> Iterator[str]:
        """Reports the inner scale once all learners of a joined site train. That site does not see the syncer's log."""
        scaled = [row for row in status["learners"] if row["id"] in own and row["scalable"] and row["step"]]
        if own and len(scaled) == len(own) and not self._has_stated_scale and (scale := inner_scale_text(status)):
            self._has_stated_scale = True
            yield coded(
                "inner-scale", f"The optimizer uses {scale}. The first site's setting scale_inner controls that."
            )

    def storage(self, view: View, now: float) -> Iterator[str]:
        """Reports storage errors from the shards' state, because the syncer's log may be on the full disk."""
        error = view.storage_error
        if error and now - self._storage_said_at > (_AGAIN_S if self._storage_fails else _LASTS_S):
            self._storage_fails, self._storage_said_at = True, now
            means = "No round ends" if view.rounds_wait else "New weights are only in memory"
            text = f"Error: the weights are not being stored: {error}. {means} until you make room or repair the disk."
            yield coded("storage-failed", text)
        elif self._storage_fails and not error:
            self._storage_fails = False
            yield "The weights are being stored again."

    def of_learner(self, learner: str, lines: Iterable[str], now: float) -> Iterator[str]:
        """Returns the warnings among lines of a learner's log. Those about its own end wait for `of_ending`."""
        for line in lines:
            if line.endswith(_OF_AN_ENDING):
                self._held.setdefault(learner, []).append(line)
            else:
                yield from self._pass_on(learner, [line], now, scope=learner)

    def of_ending(self, learner: str, now: float, *, has_died: bool) -> Iterator[str]:
        """Returns a learner's last warnings, except after a death, of which they are only consequences."""
        held = self._held.pop(learner, [])
        return self._pass_on(learner, [] if has_died else held, now, scope=learner)

    def warnings(self, shard: str, lines: Iterable[str], now: float) -> Iterator[str]:
        """Returns the warnings and the preset's choices in a shard's log. What all shards say comes once."""
        return self._pass_on(shard, lines, now, scope="")

    def summary(self) -> Iterator[str]:
        """Repeats the warnings that may concern the model, which have long scrolled away."""
        if self._kept:
            yield "These warnings may concern the model's quality:"
        for text, (first, *others) in list(self._kept.values())[:_IN_SUMMARY]:
            yield f"- {first}{' and ' + counted(len(others), 'other') if others else ''}: {text}"
        if len(self._kept) > _IN_SUMMARY:
            yield f"The logs have {len(self._kept) - _IN_SUMMARY} more."

    def _pass_on(self, source: str, lines: Iterable[str], now: float, *, scope: str) -> Iterator[str]:
        for found in filter(None, map(_LINE.search, lines)):
            level, text, code = found.group("level", "text", "code")
            matters = level in ("WARNING", "ERROR") or code in ("preset-choice", "inner-scale")
            gist = text if code == "inner-scale" else _gist(text)  # The syncer repeats it only for other numbers.
            if code in _OF_A_WAIT:
                yield f"{source} is {text.removesuffix(f' [{code}]')}."
            elif matters and _KINDS.get(code) != "routine" and self._is_news(scope + gist, now):
                if _KINDS.get(code) == "quality":
                    self._keep(source, text)
                yield f"{source} {level.lower()}: {text}"
            elif matters and code == "work-dropped":
                self._keep(source, text)

    def _is_news(self, gist: str, now: float) -> bool:
        if news := now - self._warned_at.get(gist, -math.inf) > _AGAIN_S:
            self._warned_at[gist] = now
        return news

    def _keep(self, source: str, text: str) -> None:
        """Keeps the newest numbers of a warning, since they may be totals."""
        _, sources = self._kept.get(_gist(text), ("", []))
        self._kept[_gist(text)] = text, sources
        if source not in sources:
            sources.append(source)


def of_script(output: str) -> str:
    """Returns a learner's output without the lines of diloco."""
    return _ANY_OF_OURS.sub("", output)


def _gist(text: str) -> str:
    """Returns a warning without its numbers. Names in quotes keep their digits."""
    return re.sub(r"((?<!\w)'[^']*')|\d[\d.,e+-]*", r"\1", text)
