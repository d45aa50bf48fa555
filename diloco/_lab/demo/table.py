"""What the demo shows while it runs: a live table (rich) on a terminal, plain lines anywhere else."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from rich.console import Group
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from diloco._base.display.terminal import LiteralConsole, StatusScreen
from diloco._lab.demo.record import DemoRecord, LossPoint, ProcessRecord

ROUNDS_SHOWN = 8
PLAIN_EVERY_S, REDRAW_EVERY_S = 5.0, 0.25
RATE_OVER_STEPS = 16


@dataclass(frozen=True)
class DemoPhase:
    """Says that `done` of `of` units of work are over. `rest_s` estimates the rest, if that is known."""

    text: str
    done: float
    of: float
    rest_s: float | None = None


def tokens_per_s(process: ProcessRecord) -> float:
    recent = process.steps[-RATE_OVER_STEPS - 1 :]
    if len(recent) < 2 or recent[-1].t <= recent[0].t:
        return 0.0
    return (recent[-1].tokens - recent[0].tokens) / (recent[-1].t - recent[0].t)


def shown_state(process: ProcessRecord, status: dict[str, Any]) -> str:
    """Returns the state that the process reports, unless it is killed or the syncer sees it stalled."""
    if process.returncode is not None and process.returncode < 0:
        return f"killed (signal {-process.returncode})"
    for seen in status.get("learners", ()):
        if seen["incarnation"] == process.incarnation and seen["state"] == "stalled":
            return "stalled"
    return process.state


def progress_text(phase: DemoPhase) -> str:
    if not phase.of:
        return phase.text
    share = min(1.0, phase.done / phase.of)
    rest = "" if phase.rest_s is None else f", about {phase.rest_s:.0f} s left"
    return f"{phase.text}: {phase.done:.0f} of {phase.of:.0f} ({share:.0%}){rest}"


def latest_loss(curve: list[LossPoint]) -> str:
    return f"{curve[-1].loss:.3f}" if curve else "-"


class DemoScreen(StatusScreen):
    """Shows a table of the learners and one of the latest rounds, or with `plain` a line every few seconds."""

    def __init__(self, plain: bool) -> None:
        super().__init__(LiteralConsole(), PLAIN_EVERY_S, redraw_every_s=REDRAW_EVERY_S, plain=plain)

    def show_run(self, record: DemoRecord, phase: DemoPhase) -> None:
        self.show(
            lambda: Group(header(record, phase), learner_table(record), round_table(record)),
            lambda: plain_line(record, phase),
        )


def plain_line(record: DemoRecord, phase: DemoPhase) -> str:
    text = progress_text(phase)
    if not record.trained_s:
        steps = " ".join(f"{n}:{len(record.steps_of(n))}" for n in record.learners())
        text += f"; held-out loss {latest_loss(record.losses.curve)}; rounds {len(record.rounds)}; steps {steps}"
    return text


def header(record: DemoRecord, phase: DemoPhase) -> Table:
    grid = Table.grid(padding=(0, 2))
    loss = Text.assemble("held-out loss of the global weights ", (latest_loss(record.losses.curve), "bold cyan"))
    grid.add_row(Text(progress_text(phase), style="bold"), loss)
    grid.add_row(ProgressBar(total=phase.of or 1, completed=phase.done, width=44), Text(f"{len(record.rounds)} rounds"))
    for name, curve in (
        ("data-parallel", record.losses.data_parallel_curve),
        ("one learner alone", record.losses.alone_curve),
    ):
        if curve:
            grid.add_row("", Text(f"{name} {latest_loss(curve)} at step {curve[-1].step}"))
    return grid


def learner_table(record: DemoRecord) -> Table:
    table = Table(expand=False, title_justify="left")
    for column in ("learner", "speed", "state", "step", "tokens/s", "loss", "merged rounds"):
        table.add_column(column, justify="left" if column in ("learner", "state") else "right")
    for process in record.processes:
        last = process.steps[-1] if process.steps else None
        merged = len(record.rounds_with(process.incarnation))
        state = shown_state(process, record.status)
        style = "red" if state.startswith("killed") else "yellow" if state in ("stalled", "away") else None
        table.add_row(
            process.learner,
            "full" if process.slowdown == 1 else f"1/{process.slowdown:g}",
            state,
            str(last.step) if last else "-",
            f"{tokens_per_s(process):.0f}" if process.returncode is None else "-",
            f"{last.loss:.3f}" if last else "-",
            str(merged),
            style=style,
        )
    return table


def round_table(record: DemoRecord) -> Table:
    table = Table(expand=False)
    for column in ("round", "fragment", "version", "members (weight)", "waited"):
        table.add_column(column, justify="left" if column.startswith("members") else "right")
    for r in record.rounds[-ROUNDS_SHOWN:]:
        members = "  ".join(f"{m.learner} {m.weight:.2f}" for m in r.members)
        table.add_row(
            str(r.number), str(r.fragment), f"{r.version[0]}.{r.version[1]}", members, f"{r.wait_s * 1e3:.0f} ms"
        )
    return table
