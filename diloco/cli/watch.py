"""`diloco status --watch`: the launcher's table, with the charts and timelines of the dashboard."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import pairwise
from typing import Any

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from diloco._base import shard_status
from diloco._base.display import units
from diloco._base.display.status import Display, LearnerRow, progress_of
from diloco._base.light import light
from diloco._base.shard_status import Status

View = dict[str, Any]
_LEVELS = "▁▂▃▄▅▆▇█"
_CELLS = 24  # of a chart or a timeline
_MARKS = {
    "training": ("=", "blue"),
    "late": ("~", "yellow"),
    "outlier": ("?", "red"),
    "stalled": ("!", "magenta"),
    "gone": ("x", "red"),
}
_LEGEND = "= training or complete   ~ late or incomplete   ? outlier   ! stalled   x disconnected"
_LINE_EVERY_S = 10.0


def watch_status(syncer: str, timeout_s: float, keys: tuple[str, str]) -> None:
    """Runs until Ctrl-C. ConnectionError if no shard answers at first; ValueError for a wrong address or key file."""
    with suppress(KeyboardInterrupt), closing(Display(_LINE_EVERY_S, transient=False)) as display:
        for status, view in _samples(syncer, timeout_s, keys):
            show(display, status, view)


def _samples(syncer: str, timeout_s: float, keys: tuple[str, str]) -> Iterator[tuple[Status, View]]:
    """Yields the last status that has come, and the dashboard's view of the run."""
    view, status = light.RunView(), Status()
    answers = shard_status.ask(syncer, timeout_s, keys, need_all=False)
    while True:
        texts = [(json.dumps(answer.status) if answer.status else "", answer.error) for answer in answers]
        status = shard_status.joined(answers) if any(answer.status for answer in answers) else status
        yield status, json.loads(view.update(texts, time.monotonic()))
        time.sleep(light.pause_between_statuses(max(len(text) for text, _ in texts)))
        try:
            answers = shard_status.ask(syncer, timeout_s, keys, need_all=False)
        except (ConnectionError, ValueError) as error:  # a syncer that restarts comes back
            answers = [shard_status.Answer(syncer, {}, str(error))]


def show(display: Display, status: Status, view: View) -> None:
    sentence, cause = view["limit"]["sentence"], view["limit"]["cause"]
    progress = progress_of(status)
    if not view["shards"]:
        return display.show(progress._replace(at_work=()), [], sentence, state=cause)
    points, known = _resampled(view["history"]), {row["id"]: row for row in status["learners"]}
    rows = [LearnerRow.of(known[row["id"]], _details(row, points)) for row in view["learners"] if row["id"] in known]
    span = f"The timelines cover {units.duration(view['history'][-1]['at_s'])}."
    omitted = f" {view['learners_omitted']} more learners are not shown." if view["learners_omitted"] else ""
    charts = _charts(view, points, progress.unit, ascii_only=display.console.options.ascii_only)
    more = [*view["data"], *view["differences"], "", charts, Text(f"{span}{omitted}\n{_LEGEND}", style="dim")]
    return display.show(progress, rows, sentence, more, cause)


def _number(value: float | None, form: str) -> str:
    return "-" if value is None else format(value, form)


def _charts(view: View, points: Sequence[View], unit: str, *, ascii_only: bool) -> RenderableType:
    now, charts = view["history"][-1], Table.grid(padding=(0, 2))
    rates = [now["bytes_in_per_s"], now["bytes_out_per_s"]]
    interval = f"{_number(now['effective_sync_every'], ',.0f')} steps (sync_every = {view['sync_every']})"
    for name, text, key in (
        ("loss", _number(now["loss"], ".4g"), "loss"),
        (f"{unit}/s", _number(now["tokens_per_s"], ",.0f"), "tokens_per_s"),
        ("completeness", _number(now["completeness"], ".0%"), "completeness"),
        ("link use", "-" if None in rates else "{} in, {} out".format(*map(units.bit_rate, rates)), "bytes_in_per_s"),
        ("sync interval", interval, "effective_sync_every"),
    ):
        charts.add_row(name, text, "" if ascii_only else _chart(points, key))
    charts.add_row("rounds", "", _timeline(_round_states(points)))
    return charts


def _resampled(history: Sequence[View]) -> list[View]:
    """Returns the points at the _CELLS + 1 borders of the cells."""
    borders = (history[-1]["at_s"] * (border / _CELLS) for border in range(_CELLS + 1))
    return [next(point for point in history if point["at_s"] >= at) for at in borders]


def _chart(points: Sequence[View], key: str) -> str:
    values = [point[key] for point in points[1:]]
    known = [value for value in values if value is not None] or [0.0]
    low = min(known) if key == "loss" else 0.0
    scale = (len(_LEVELS) - 1) / ((max(known) - low) or 1.0)
    return "".join(" " if value is None else _LEVELS[round((value - low) * scale)] for value in values)


def _timeline(states: Sequence[str]) -> Text:
    return Text.assemble(*(_MARKS.get(state, (".", "dim")) for state in states))


def _details(row: View, points: Sequence[View]) -> dict[str, object]:
    states = [_state_in(row["timeline"], start["at_s"], end["at_s"]) for start, end in pairwise(points)]
    return {
        "loss": _number(row["loss"], ".4g") if row["loss_finite"] else "not finite",
        "in rounds": _number(row["in_rounds"], ".0%"),
        "link": _number(row["link_use"], ".0%"),
        "timeline": _timeline(states),
    }


def _state_in(timeline: Sequence[tuple[float, str]], start: float, end: float) -> str:
    """Returns the worst state of a cell, so that a short stall stays visible in a long run."""
    begun = [(at, state) for at, state in timeline if at <= end]
    states = [state for at, state in begun if at > start] or [state for _, state in begun[-1:]]
    return next((state for state in reversed(_MARKS) if state in states), "")


def _round_states(points: Sequence[View]) -> list[str]:
    states, before = [""], points[0]
    for point in points[1:]:
        if point is before:  # the history has fewer points than there are cells
            states.append(states[-1])
        elif point["incomplete_rounds"] > before["incomplete_rounds"]:
            states.append("late")
        else:
            states.append("training" if point["rounds"] > before["rounds"] else "")
        before = point
    return states[1:]
