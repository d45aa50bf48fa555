"""The progress of a launched run: a live table on a terminal, and plain lines elsewhere."""

from __future__ import annotations

import json
import re
import time
from collections import deque
from contextlib import suppress
from typing import NamedTuple

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from diloco._base.display import units
from diloco._base.display.metrics import metrics_text
from diloco._base.display.terminal import LiteralConsole, StatusScreen
from diloco._base.light import light
from diloco._base.shard_status import IN_BATCHES, Status
from diloco._launcher.core.learners import Learners
from diloco._launcher.options import LaunchOptions

_RATE_WINDOW_S = 60.0
_LEAST_WINDOW_S = 5.0
_LINE_EVERY_S = 30.0
_CONTROL = re.compile(r"\x1b\[[0-9;]*m|[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class LearnerRow(NamedTuple):
    name: str
    state: str
    step: int
    tokens_per_s: float
    restarts: int


def rows_of(options: LaunchOptions, status: Status, learners: Learners) -> list[LearnerRow]:
    """Returns a row for each learner. The first site also shows the learners of the others."""
    known, rows = {row["id"]: row for row in status["learners"]}, []
    for name in dict.fromkeys([*options.names, *(sorted(known) if options.listen else ())]):
        row, process = known[name] if learners.member(name) else None, learners.processes.get(name)
        state = process.state if process and not process.running else _state(name, row, learners)
        state = "failed afterwards" if name in learners.finished and name in learners.failed else state
        rate = row["tokens_per_s"] if row and row["state"] == "live" else 0.0
        rows.append(
            LearnerRow(name, state, known.get(name, {}).get("step", 0), rate, process.restarts if process else 0)
        )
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


def details_of(status: Status, budget: int) -> str:
    """Returns the scripts' metrics. Without a budget, only the data show how far the run has come."""
    notes = [] if budget else light.data_notes(json.dumps(status.get("data", [])))[-1:]
    clauses = [note[0].lower() + note[1:].removesuffix(".") for note in notes]
    clauses = [
        one.replace("samples of", "batches of").removesuffix(f" '{IN_BATCHES}'") if IN_BATCHES in one else one
        for one in clauses
    ]
    if clauses and (epochs := _planned(status, "epochs")):
        clauses[0] += f", and the script plans {epochs} epoch{'s' * (epochs != '1')}"
    return "; ".join(filter(None, [*clauses, metrics_text(status.get("figures", {}))]))


def share_of_plan(status: Status) -> float:
    """Returns how much of what the scripts plan to train on is merged, or 0 if they have not told a plan."""
    return light.share_of_plan(json.dumps(status)) if status.get("data") else 0.0


def _planned(status: Status, what: str) -> str:
    plans = (row.get("script", {}).get(f"planned {what}", "") for row in status["learners"] if row["state"] != "gone")
    return max(plans, default="")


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
        self._tokens, self._plan = _Rate(), _Rate()

    def say(self, text: str) -> None:
        with suppress(OSError):
            self._screen.say(_CONTROL.sub("", text))

    def show(
        self, tokens: int, budget: int, waiting: str, rows: list[LearnerRow], details: str = "", of_plan: float = 0.0
    ) -> None:
        headline = "; ".join(filter(None, [self._headline(tokens, budget, of_plan), _CONTROL.sub("", details)]))
        with suppress(OSError):
            self._screen.show(
                lambda: _picture(headline, tokens, budget, waiting, rows),
                lambda: _line(headline, waiting, rows),
                state=[row.state for row in rows],
            )

    def close(self) -> None:
        with suppress(OSError):
            self._screen.close()

    def _headline(self, tokens: int, budget: int, of_plan: float) -> str:
        parts = [units.tokens_of_budget(tokens, budget)]
        if rate := self._tokens.per_second(tokens):
            parts.append(f"{rate:,.0f} tokens/s")
            if tokens < budget:
                parts.append(f"{units.duration((budget - tokens) / rate)} left")
        if not budget and 0 < of_plan < 1 and (pace := self._plan.per_second(of_plan)):
            parts.append(f"{units.duration((1 - of_plan) / pace)} left")
        return ", ".join(parts)


def _line(headline: str, waiting: str, rows: list[LearnerRow]) -> str:
    parts = [headline, ", ".join(f"{row.name} {row.state}" for row in rows), waiting and f"waiting: {waiting}"]
    return _CONTROL.sub("", time.strftime("%T ") + "; ".join(filter(None, parts)))


def _picture(headline: str, tokens: int, budget: int, waiting: str, rows: list[LearnerRow]) -> RenderableType:
    table = Table("learner", "state", "step", "tokens/s", "restarts", box=None, pad_edge=False)
    for row in rows:
        table.add_row(row.name, row.state, f"{row.step:,}", f"{row.tokens_per_s:,.0f}", str(row.restarts))
    bar = Table.grid()
    if budget:
        bar.add_row(ProgressBar(budget, tokens, width=60))
    return Group(Text(headline), bar, table, *([Text(f"waiting: {waiting}")] if waiting else []))
