"""Shows a run in a terminal, for `diloco launch` and `diloco status`: as tables there, and as plain lines elsewhere."""

from __future__ import annotations

import json
import re
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from statistics import fmean
from typing import NamedTuple

from rich.console import Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Column, Table
from rich.text import Text

from diloco._base.display import units
from diloco._base.display.metrics import metrics_text
from diloco._base.display.terminal import LiteralConsole
from diloco._base.errors import counted
from diloco._base.light import light
from diloco._base.shard_status import Status

_RATE_WINDOW_S = 60.0
_LEAST_WINDOW_S = 5.0
_LINE_EVERY_S = 30.0
_AT_WORK = ("training", "evaluating", "stalled", "outlier", "leaving")
_PASSING = ("starting", "restarting", "leaving")  # A launcher's other lines tell these of its own learners.
_CONTROL = re.compile(r"\x1b\[[0-9;]*m|[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class LearnerRow(NamedTuple):
    name: str
    state: str
    step: int
    tokens_per_s: float
    restarts: int | None = None  # Only the learner's own launcher counts them.
    more: Mapping[str, object] = {}  # further columns

    @classmethod
    def of(cls, row: Status, more: Mapping[str, object]) -> LearnerRow:
        """Describes a learner of the syncer's status."""
        return cls(row["id"], state_of(row), row["step"], row["tokens_per_s"] * (row["state"] == "live"), None, more)


def state_of(row: Status) -> str:
    """Names the state of a learner. The syncer cannot tell whether one that has left has finished or was stopped."""
    if row["state"] == "gone":
        return "left" if row["finished"] else "disconnected"
    if row["step"] == 0:
        return "starting"
    if row["finished"]:
        return "leaving"
    if row["state"] == "stalled" and row.get("evaluating"):
        return "evaluating"
    if row["state"] == "stalled":
        return "training" if row["step"] == 1 else "stalled"  # Only the second step shows how long its steps take.
    return "outlier" if row["suspect"] else "training"


def unit_of(status: Status) -> str:
    """Returns what the run's counts of tokens stand for, which is samples or steps if its scripts count no tokens."""
    return status.get("unit") or "tokens"


class Progress(NamedTuple):
    tokens: int
    budget: int = 0
    of_plan: float = 0.0  # the merged share of what the scripts plan to train on
    epochs: float = 0.0
    loss: float | None = None  # the mean of the learners that train
    metrics: str = ""
    at_work: tuple[str, ...] = ()  # the learners of all sites that are connected and have made a step
    unit: str = "tokens"
    is_starting: bool = False  # The unit is not known yet.

    @property
    def share(self) -> float:
        """The share of the run that is done, or 0 if its end is not known."""
        return min(1.0, self.tokens / self.budget if self.budget else self.of_plan)


def progress_of(status: Status) -> Progress:
    learners = status["learners"]
    connected = [row for row in learners if row["state"] != "gone"]
    losses = [row["loss"] for row in connected if row["loss"] is not None]
    sized = [record for record in status.get("data", ()) if record["size"]]
    return Progress(
        status["run_tokens"],
        int(status["settings"]["max_tokens"]),
        share_of_plan(status),
        (sum(sized[-1]["read"][1::2]) - sum(sized[-1]["read"][::2])) / sized[-1]["size"] if sized else 0.0,
        fmean(losses) if losses else None,
        metrics_text(status.get("figures", {}), unit=unit_of(status)),
        tuple(row["id"] for row in connected if row["step"]),
        unit_of(status),
        not status.get("unit") and connected == learners and all(one["step"] <= units.DESCRIBED_AT for one in learners),
    )


def share_of_plan(status: Status) -> float:
    """Returns how much of what the scripts plan to train on is merged, or 0 if they have not told a plan."""
    return light.share_of_plan(json.dumps(status)) if status.get("data") else 0.0


class _Rate:
    """Measures how fast an amount grows. That happens in steps, so it measures from the end of one."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque()  # the time and the amount, whenever that has changed
        self._amount: float | None = None

    def per_second(self, amount: float) -> float:
        """Returns the rate, or 0 if it is not known yet."""
        now, samples = time.monotonic(), self._samples
        if self._amount not in (None, amount):
            samples.append((now, amount))
        self._amount = amount
        while len(samples) > 1 and samples[-1][0] - samples[1][0] >= _RATE_WINDOW_S:
            samples.popleft()
        if not samples or samples[-1][0] - samples[0][0] < _LEAST_WINDOW_S:
            return 0.0
        then, before = samples[0]
        return max(0, amount - before) / (now - then)


class _Console(LiteralConsole):
    def on_broken_pipe(self) -> None:
        self.quiet = True


class Display:
    """Shows the run's progress. A terminal that goes away does not keep the run from being saved."""

    def __init__(self, line_every_s: float = _LINE_EVERY_S, *, transient: bool = True, mark: str = "") -> None:
        self.console, self._mark = _Console(), mark
        self._bar = ""  # the script's unfinished line
        self._live = Live(console=self.console, auto_refresh=False, transient=transient)
        self._line_every_s, self._line_due_at = line_every_s, 0.0
        self._state: object = None  # at the last line
        self._tokens, self._share = _Rate(), _Rate()
        self._states: dict[str, str] = {}  # of the learners, as last printed
        self._metrics = ""  # likewise

    @property
    def is_due(self) -> bool:
        """Whether show() is about to print the run's progress."""
        return self.console.is_interactive or time.monotonic() >= self._line_due_at - 1.0

    def say(self, text: str) -> None:
        with suppress(OSError):
            if not self.console.is_interactive and self._bar:
                self._bar = ""
                self.console.line()
            self.console.print(Text.assemble((self._mark, "cyan"), _CONTROL.sub("", text)), soft_wrap=True)

    def pass_on(self, output: str) -> None:
        """Shows a script's output as it is. On a terminal its progress bar stays above the run's table."""
        *lines, begun = (self._bar + output).split("\n")
        self._bar = _last_drawn(begun) and _last_drawn(begun) + "\r"
        with suppress(OSError, UnicodeError):
            if self.console.is_interactive:
                for line in lines:
                    self.console.print(Text.from_ansi(_last_drawn(line)), soft_wrap=True)
            elif output and not self.console.quiet:
                print(output, end="", file=self.console.file, flush=True)

    def show(
        self,
        progress: Progress,
        rows: list[LearnerRow],
        note: str = "",
        more: Sequence[RenderableType] = (),
        state: object = None,
    ) -> None:
        """Redraws the table on a terminal, with `more` below it.

        Elsewhere it prints each change of a learner's state, and a line with the `note` if that is due or `state` has
        changed.
        """
        rate, pace = self._tokens.per_second(progress.tokens), self._share.per_second(progress.share)
        first = headline(progress, rows, rate, pace)
        if self.console.is_interactive:
            bar = [Text.from_ansi(_last_drawn(self._bar))] if self._bar else []
            with suppress(OSError):
                self._live.start()
                self._live.update(Group(*bar, _picture(first, progress, rows, note), *more), refresh=True)
            return
        states = {row.name: row.state for row in rows if row.state != "evaluating"}
        told = {row.name for row in rows if row.restarts is not None and row.state in _PASSING}
        lines = [f"{name} {now}" for name, now in states.items() if self._states.get(name) != now and name not in told]
        self._states |= states
        state = progress.tokens > 0 and not progress.is_starting, progress.share == 1, state
        if time.monotonic() >= self._line_due_at or state != self._state:
            is_news = first != "starting" or note or state == self._state  # A long start still gets its regular lines.
            lines.append(progress.metrics * (progress.metrics != self._metrics))
            lines.append("; ".join(filter(None, [first, note])) if is_news else "")
            self._line_due_at, self._state = time.monotonic() + self._line_every_s, state
            self._metrics = progress.metrics
        for line in filter(None, lines):
            self.say(time.strftime("%T ") + line)

    def close(self) -> None:
        """Ends the redrawing. A later show() begins it again."""
        with suppress(OSError):
            self._live.stop()


def _last_drawn(line: str) -> str:
    return line.rstrip("\r").rpartition("\r")[2]


def headline(progress: Progress, rows: Sequence[LearnerRow], rate: float = 0.0, pace: float = 0.0) -> str:
    """Says how far the run has come. `rate` and `pace` are the tokens and the share of the run in a second."""
    tokens, share, unit, parts = progress.tokens, progress.share, progress.unit, []
    if progress.budget:
        parts.append(f"{tokens:,} of {progress.budget:,} {unit} ({share:.1%})")
    elif progress.is_starting or not tokens:
        parts, rate, pace = ["starting"], 0.0, 0.0
    else:
        done = f" ({share:.1%})" if share else f" ({progress.epochs:.2f} epochs)" if progress.epochs >= 0.01 else ""
        parts.append(counted(tokens, unit[:-1]) + done)
    if progress.loss is not None:
        parts.append(f"loss {progress.loss:.4g}")
    if rate:
        parts.append(f"{rate:,.0f} {unit}/s")
    if pace and share < 1:
        parts.append(f"{units.duration((1 - share) / pace)} left")
    elsewhere = set(progress.at_work) - {row.name for row in rows}  # A joined site has rows only for its own.
    learners = sum(row.state in _AT_WORK for row in rows) + len(elsewhere)
    if learners:
        parts.append(counted(learners, "learner"))
    elif "starting" not in parts and any(row.state == "starting" for row in rows):
        parts.append("starting")
    return ", ".join(parts)


def learner_cells(rows: Sequence[LearnerRow], unit: str) -> list[dict[str, object]]:
    has_restarts = any(row.restarts is not None for row in rows)
    return [
        {"learner": row.name, "state": row.state, "step": f"{row.step:,}", f"{unit}/s": f"{row.tokens_per_s:,.0f}"}
        | ({"restarts": "-" if row.restarts is None else row.restarts} if has_restarts else {})
        | dict(row.more)
        for row in rows
    ]


def table(rows: Sequence[Mapping[str, object]]) -> Table:
    """Lays out rows that have the same columns."""
    columns = (
        Column(name, overflow="fold", no_wrap=isinstance(cell, Text)) for row in rows[:1] for name, cell in row.items()
    )
    made = Table(*columns, box=None, pad_edge=False)
    for row in rows:
        made.add_row(*(cell if isinstance(cell, Text) else str(cell) for cell in row.values()))
    return made


def _picture(first: str, progress: Progress, rows: list[LearnerRow], note: str) -> RenderableType:
    bar = Table.grid()
    if progress.budget or progress.share:
        bar.add_row(ProgressBar(1, progress.share, width=60))
    notes = (Text(_CONTROL.sub("", text)) for text in (progress.metrics, note) if text)
    return Group(Text(first), bar, table(learner_cells(rows, progress.unit)), *notes)
