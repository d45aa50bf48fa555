"""The progress of a launched run: a live table on a terminal, and plain lines elsewhere."""

from __future__ import annotations

import json
import re
import time
from collections import deque
from contextlib import suppress
from statistics import fmean
from typing import NamedTuple

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from diloco._base.display import units
from diloco._base.display.metrics import metrics_text
from diloco._base.display.terminal import LiteralConsole, StatusScreen
from diloco._base.errors import counted
from diloco._base.light import light
from diloco._base.shard_status import Status
from diloco._launcher.core.learners import Learners
from diloco._launcher.core.process import ProcessState
from diloco._launcher.options import LaunchOptions

_RATE_WINDOW_S = 60.0
_LEAST_WINDOW_S = 5.0
_LINE_EVERY_S = 30.0
_AT_WORK = ("training", "stalled", "outlier", "leaving")
_CONTROL = re.compile(r"\x1b\[[0-9;]*m|[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class LearnerRow(NamedTuple):
    name: str
    state: str
    step: int
    tokens_per_s: float
    restarts: int | None  # None for another site's learner, whose own launcher counts them


def rows_of(options: LaunchOptions, status: Status, learners: Learners) -> list[LearnerRow]:
    """Returns a row for each learner. The first site also shows the learners of the others."""
    known, rows = {row["id"]: row for row in status["learners"]}, []
    for name in dict.fromkeys([*options.names, *(sorted(known) if options.listen else ())]):
        row, process = known.get(name) if learners.member(name) else None, learners.processes.get(name)
        state = process.state if process and not process.running else _state(name, row, learners)
        state = "finished" if state is ProcessState.DONE else state  # The end of its script is no second event.
        state = "failed afterwards" if name in learners.finished and name in learners.failed else state
        rate = row["tokens_per_s"] if row and row["state"] == "live" else 0.0
        restarts = (process.restarts if process else 0) if name in options.names else None
        rows.append(LearnerRow(name, state, known.get(name, {}).get("step", 0), rate, restarts))
    return rows


def _state(name: str, row: Status | None, learners: Learners) -> str:
    if name in learners.finished:
        return "finished"
    if row is None or (row["step"] == 0 and row["state"] != "gone"):
        return "starting"
    if name not in learners.processes and row["finished"] and row["state"] == "gone":
        return "left"
    if row["incarnation"] in learners.drained_at or row["finished"]:
        return "leaving"
    if row["state"] == "stalled" and row["step"] == 1:  # The syncer does not know yet how long its steps take.
        return "training"
    if row["state"] == "live" and row["suspect"]:
        return "outlier"
    return {"live": "training", "gone": "disconnected"}.get(row["state"], str(row["state"]))


class Progress(NamedTuple):
    tokens: int
    budget: int = 0
    of_plan: float = 0.0  # the merged share of what the scripts plan to train on
    epochs: float = 0.0
    loss: float | None = None  # the mean of the learners that train
    metrics: str = ""
    at_work: tuple[str, ...] = ()  # the learners of all sites that are connected and have made a step

    @property
    def share(self) -> float:
        """The share of the run that is done, or 0 if its end is not known."""
        return min(1.0, self.tokens / self.budget if self.budget else self.of_plan)


def progress_of(status: Status) -> Progress:
    connected = [row for row in status["learners"] if row["state"] != "gone"]
    losses = [row["loss"] for row in connected if row["loss"] is not None]
    sized = [record for record in status.get("data", ()) if record["size"]]
    return Progress(
        status["run_tokens"],
        int(status["settings"]["max_tokens"]),
        share_of_plan(status),
        (sum(sized[-1]["read"][1::2]) - sum(sized[-1]["read"][::2])) / sized[-1]["size"] if sized else 0.0,
        fmean(losses) if losses else None,
        metrics_text(status.get("figures", {})),
        tuple(row["id"] for row in connected if row["step"]),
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

    def __init__(self) -> None:
        self._screen = StatusScreen(_Console(), _LINE_EVERY_S)
        self._tokens, self._share = _Rate(), _Rate()
        self._states: dict[str, str] = {}  # of the learners, as last printed
        self._metrics = ""  # likewise

    def say(self, text: str) -> None:
        with suppress(OSError):
            self._screen.say(_CONTROL.sub("", text))

    def show(self, progress: Progress, rows: list[LearnerRow], waiting: str = "") -> None:
        """Redraws the table on a terminal. Elsewhere it prints each change of a learner's state, and a line if due."""
        elsewhere = set(progress.at_work) - {row.name for row in rows}  # A joined site has rows only for its own.
        headline = self._headline(progress, sum(row.state in _AT_WORK for row in rows) + len(elsewhere))
        if not self._screen.is_live:
            for row in rows:
                if self._states.get(row.name) != row.state:
                    self._states[row.name] = row.state
                    self.say(time.strftime("%T ") + f"{row.name} {row.state}")
        with suppress(OSError):
            self._screen.show(
                lambda: _picture(headline, progress, rows, waiting),
                lambda: self._lines(headline, progress.metrics, waiting),
                state=(progress.tokens > 0, progress.share == 1),
            )

    def close(self) -> None:
        with suppress(OSError):
            self._screen.close()

    def _headline(self, progress: Progress, learners: int) -> str:
        tokens, share = progress.tokens, progress.share
        if progress.budget:
            parts = [units.tokens_of_budget(tokens, progress.budget)]
        else:
            done = f" ({share:.1%})" if share else f" ({progress.epochs:.2f} epochs)" if progress.epochs else ""
            parts = [f"{tokens:,} tokens{done}"]
        if progress.loss is not None:
            parts.append(f"loss {progress.loss:.4g}")
        if rate := self._tokens.per_second(tokens):
            parts.append(f"{rate:,.0f} tokens/s")
        if (pace := self._share.per_second(share)) and share < 1:
            parts.append(f"{units.duration((1 - share) / pace)} left")
        return ", ".join([*parts, counted(learners, "learner")] if learners else parts)

    def _lines(self, headline: str, metrics: str, waiting: str) -> str:
        """Returns the progress line, after one with the scripts' metrics if those are new."""
        lines = [metrics if metrics != self._metrics else "", headline + f"; waiting: {waiting}" * bool(waiting)]
        self._metrics = metrics
        return _CONTROL.sub("", "\n".join(time.strftime("%T ") + line for line in lines if line))


def _picture(headline: str, progress: Progress, rows: list[LearnerRow], waiting: str) -> RenderableType:
    table = Table("learner", "state", "step", "tokens/s", "restarts", box=None, pad_edge=False)
    for row in rows:
        restarts = "-" if row.restarts is None else str(row.restarts)
        table.add_row(row.name, row.state, f"{row.step:,}", f"{row.tokens_per_s:,.0f}", restarts)
    bar = Table.grid()
    if progress.budget or progress.share:
        bar.add_row(ProgressBar(1, progress.share, width=60))
    notes = filter(None, [progress.metrics, waiting and f"waiting: {waiting}"])
    return Group(Text(headline), bar, table, *(Text(_CONTROL.sub("", note)) for note in notes))
