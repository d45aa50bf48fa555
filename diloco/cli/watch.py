"""`diloco status --watch`: the view of the syncer's page, for a terminal."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import pairwise
from typing import Any

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Column, Table
from rich.text import Text

from diloco._base import shard_status
from diloco._base.display import units
from diloco._base.display.metrics import metrics_text
from diloco._base.display.terminal import LiteralConsole, StatusScreen
from diloco._base.light import light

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
_LEGEND = "= training or complete   ~ late or incomplete   ? outlier   ! stalled   x gone"
_LINE_EVERY_S = 10.0


def watch_status(syncer: str, timeout_s: float, keys: tuple[str, str]) -> None:
    """Runs until Ctrl-C. ConnectionError if no shard answers at first; ValueError for a wrong address or key file."""
    console = LiteralConsole()
    with suppress(KeyboardInterrupt), closing(StatusScreen(console, _LINE_EVERY_S, transient=False)) as screen:
        for view in _views(syncer, timeout_s, keys):
            drawing = partial(picture, view, ascii_only=console.options.ascii_only)
            screen.show(drawing, partial(_line, view), state=(_states(view), view["limit"]["cause"]))


def _views(syncer: str, timeout_s: float, keys: tuple[str, str]) -> Iterator[View]:
    view = light.RunView()
    answers = shard_status.ask(syncer, timeout_s, keys, need_all=False)
    while True:
        texts = [(json.dumps(answer.status) if answer.status else "", answer.error) for answer in answers]
        reported = metrics_text(answers[0].status.get("figures", {}))
        yield json.loads(view.update(texts, time.monotonic())) | {"reported": reported}
        time.sleep(light.pause_between_statuses(max(len(status) for status, _ in texts)))
        try:
            answers = shard_status.ask(syncer, timeout_s, keys, need_all=False)
        except (ConnectionError, ValueError) as error:  # a syncer that restarts comes back
            answers = [shard_status.Answer(syncer, {}, str(error))]


def _states(view: View) -> str:
    return ", ".join(f"{learner['id']} {learner['state']}" for learner in view["learners"])


def _line(view: View) -> str:
    rates = (f"{name} {text}" for name, text, _ in _metrics(view))
    metrics = [_progress(view), view.get("reported"), *rates, _states(view)]
    known = "; ".join(filter(None, metrics)) + ". " if view["shards"] else ""
    return f"{time.strftime('%T')} {known}{view['limit']['sentence']}"


def picture(view: View, *, ascii_only: bool = False) -> RenderableType:
    limit = Text(view["limit"]["sentence"], style="bold")
    for note in filter(None, (*view["data"], *view["differences"], view.get("reported"))):
        limit.append(f"\n{note}", style="not bold")
    if not view["shards"]:
        return limit
    progress = Table.grid(padding=(0, 2))
    progress.add_row(_progress(view), ProgressBar(view["budget"], view["tokens"], _CELLS) if view["budget"] else "")
    metrics = Table.grid(padding=(0, 2))
    for name, text, key in _metrics(view):
        metrics.add_row(name, text, "" if ascii_only else _chart(view["history"], key))
    span = f"The timeline covers {units.duration(view['history'][-1]['at_s'])}."
    omitted = f" {view['learners_omitted']} more learners are not shown." if view["learners_omitted"] else ""
    return Group(limit, progress, "", metrics, "", _learners(view), Text(f"{span}{omitted}\n{_LEGEND}", style="dim"))


def _number(value: float | None, form: str) -> str:
    return "-" if value is None else format(value, form)


def _progress(view: View) -> str:
    left = "" if view["left_s"] is None else f", {units.duration(view['left_s'])} left"
    return units.tokens_of_budget(view["tokens"], view["budget"]) + left


def _metrics(view: View) -> list[tuple[str, str, str]]:
    """Returns the name of each metric, its present value, and its key in the history."""
    now = view["history"][-1]
    rates = [now["bytes_in_per_s"], now["bytes_out_per_s"]]
    interval = f"{_number(now['effective_sync_every'], ',.0f')} steps (sync_every = {view['sync_every']})"
    return [
        ("loss", _number(now["loss"], ".4g"), "loss"),
        ("tokens/s", _number(now["tokens_per_s"], ",.0f"), "tokens_per_s"),
        ("completeness", _number(now["completeness"], ".0%"), "completeness"),
        ("link use", "-" if None in rates else "{} in, {} out".format(*map(units.bit_rate, rates)), "bytes_in_per_s"),
        ("sync interval", interval, "effective_sync_every"),
    ]


def _resampled(history: Sequence[View]) -> list[View]:
    """Returns the points at the _CELLS + 1 borders of the cells."""
    borders = (history[-1]["at_s"] * (border / _CELLS) for border in range(_CELLS + 1))
    return [next(point for point in history if point["at_s"] >= at) for at in borders]


def _chart(history: Sequence[View], key: str) -> str:
    values = [point[key] for point in _resampled(history)[1:]]
    known = [value for value in values if value is not None] or [0.0]
    low = min(known) if key == "loss" else 0.0
    scale = (len(_LEVELS) - 1) / ((max(known) - low) or 1.0)
    return "".join(" " if value is None else _LEVELS[round((value - low) * scale)] for value in values)


def _timeline(states: Sequence[str]) -> Text:
    return Text.assemble(*(_MARKS.get(state, (".", "dim")) for state in states))


def _learners(view: View) -> Table:
    numbers = (Column(name, justify="right") for name in ("step", "tokens/s", "loss", "in rounds", "link"))
    columns = Column("learner", overflow="fold"), Column("state"), *numbers, Column("timeline", no_wrap=True)
    table = Table(*columns, box=None, pad_edge=False, padding=(0, 1, 0, 0))
    points = _resampled(view["history"])
    for row in view["learners"]:
        states = [_state_in(row["timeline"], start["at_s"], end["at_s"]) for start, end in pairwise(points)]
        table.add_row(
            row["id"],
            row["state"],
            f"{row['step']:,}",
            f"{row['tokens_per_s']:,.0f}",
            _number(row["loss"], ".4g") if row["loss_finite"] else "not finite",
            _number(row["in_rounds"], ".0%"),
            _number(row["link_use"], ".0%"),
            _timeline(states),
        )
    table.add_row("rounds", *[""] * 6, _timeline(_round_states(points)))
    return table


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
