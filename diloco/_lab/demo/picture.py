"""The demo's picture: loss beside both baselines over time and over tokens, and a timeline of learners and rounds."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from diloco._lab.demo.record import DemoRecord, KillRecord, LossPoint, ProcessRecord
from diloco._tools.report import save_picture

COLOURS = ("#2a6fbb", "#d1495b", "#3a9e78", "#8d6ab8", "#c98b2b", "#5a6672")
GLOBAL, DATA_PARALLEL, ALONE, FEWER, MARK = "#1b263b", "#1f9bb0", "#9aa5b1", "#c98b2b", "#d1495b"


def draw(record: DemoRecord, path: str) -> None:
    """Writes the picture; the format follows the name's ending (png if it has none)."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    style: Any = {
        "font.size": 10,
        "axes.spines.top": False,
        "axes.spines.right": False,
        "axes.edgecolor": "#8d99a6",
        "axes.titlesize": 11,
        "axes.titleweight": "bold",
        "axes.titlelocation": "left",
        "xtick.color": "#5a6672",
        "ytick.color": "#5a6672",
    }
    with rc_context(style):
        figure = Figure(figsize=(12, 7.6), layout="constrained")
        grid = figure.add_gridspec(2, 2, height_ratios=(1.15, 1))
        over_time(figure.add_subplot(grid[0, 0]), record)
        over_tokens(figure.add_subplot(grid[0, 1]), record)
        timeline(figure.add_subplot(grid[1, :]), record)
        figure.suptitle(title(record), x=0.01, ha="left", fontsize=13, fontweight="bold")
        save_picture(figure, path)


def title(record: DemoRecord) -> str:
    count = len(record.learners())
    return f"{count} learners that never wait, {len(record.rounds)} rounds, one SIGKILL: seed {record.seed}"


def mark_kill(axis: Any, kill: KillRecord, x_killed: float, x_back: float) -> None:
    axis.axvspan(x_killed, x_back, color=MARK, alpha=0.09, lw=0)
    low, high = axis.get_ylim()
    for x, text, align in ((x_killed, f"{kill.learner} killed ", "right"), (x_back, f" {kill.learner} back", "left")):
        axis.axvline(x, color=MARK, lw=1, ls=(0, (3, 2)))
        axis.text(x, low + 0.03 * (high - low), text, color=MARK, ha=align, va="bottom", fontsize=9)


def loss_lines(
    axis: Any, record: DemoRecord, x: Callable[[LossPoint], float], baseline_x: Callable[[LossPoint], float]
) -> None:
    losses = record.losses
    for curve, x_of, colour, width, label in (
        (losses.alone_curve, baseline_x, ALONE, 1.6, "one learner alone"),
        (losses.data_parallel_curve, baseline_x, DATA_PARALLEL, 1.6, "data-parallel on the same tokens"),
        (losses.curve, x, GLOBAL, 2.2, "DiLoCo, global weights"),
    ):
        axis.plot([x_of(p) for p in curve], [p.loss for p in curve], color=colour, lw=width, label=label)
    values = [p.loss for p in (*losses.curve, *losses.alone_curve, *losses.data_parallel_curve)]
    if values:
        low, high = min(values), max(values)
        # The first steps fall from log(256); what matters is below.
        axis.set_ylim(low - 0.08, min(high, low + 1.2) + 0.04)
    axis.set_ylabel("held-out loss, nats per byte")
    axis.grid(axis="y", color="#e3e7eb", lw=0.8)
    axis.legend(frameon=False, loc="upper right")


def over_time(axis: Any, record: DemoRecord) -> None:
    axis.set_title("Loss over time")
    loss_lines(axis, record, lambda p: p.t, lambda p: time_of_step(record, p.step))
    if record.kill:
        mark_kill(axis, record.kill, record.kill.at_s, record.kill.back_at_s)
    axis.set_xlabel("seconds; the baselines are aligned by step")


def time_of_step(record: DemoRecord, step: int) -> float:
    """Returns when the fastest learner had made `step` steps: the scale on which the baselines are drawn."""
    steps = record.steps_of(record.reference)
    if not steps or step <= 0:
        return record.losses.curve[0].t if record.losses.curve else 0.0
    return steps[min(step, len(steps)) - 1].t


def over_tokens(axis: Any, record: DemoRecord) -> None:
    axis.set_title("Loss over tokens")
    loss_lines(axis, record, lambda p: p.tokens / 1e6, lambda p: p.tokens / 1e6)
    if record.kill:
        at = [tokens_near(record.losses.curve, t) / 1e6 for t in (record.kill.at_s, record.kill.back_at_s)]
        mark_kill(axis, record.kill, at[0], at[1])
    axis.set_xlabel("million tokens, all learners together")


def tokens_near(curve: list[LossPoint], t: float) -> float:
    """Interpolates the tokens at time t."""
    return float(np.interp(t, [p.t for p in curve], [p.tokens for p in curve])) if curve else 0.0


def timeline(axis: Any, record: DemoRecord) -> None:
    """Draws a bar for each incarnation, a dot for each merged contribution, and all rounds on the syncer's line."""
    names = record.learners()
    axis.set_title("Learners and rounds: each dot is a contribution that was merged")
    for row, name in enumerate(names):
        colour = COLOURS[row % len(COLOURS)]
        for process in record.processes_of(name):
            end = process_end(process)
            begin = process.joined_s if process.joined_s is not None else end
            axis.barh(row, end - process.started_s, left=process.started_s, height=0.56, color=colour, alpha=0.08, lw=0)
            axis.barh(row, end - begin, left=begin, height=0.56, color=colour, alpha=0.22, lw=0)
        dots = [(r.t, spread(r.fragment, record)) for r in record.rounds if any(m.learner == name for m in r.members)]
        axis.scatter([t for t, _ in dots], [row + dy for _, dy in dots], s=5, color=colour, lw=0)
    syncer = len(names)
    axis.scatter(
        [r.t for r in record.rounds],
        [syncer + spread(r.fragment, record) for r in record.rounds],
        s=7,
        color=[GLOBAL if len(r.members) == len(names) else FEWER for r in record.rounds],
        lw=0,
    )
    kill_marks(axis, record, names)
    axis.set_yticks(range(len(names) + 1), [label_of(record, name) for name in names] + ["syncer: rounds"])
    axis.set_ylim(len(names) + 0.55, -0.6)
    axis.set_xlim(0, max((r.t for r in record.rounds), default=1.0) * 1.01)
    axis.set_xlabel(
        "seconds; height inside a line: the fragment; syncer: dark = merged from all learners, orange = from fewer"
    )
    axis.spines["left"].set_visible(False)
    axis.tick_params(axis="y", length=0)


def kill_marks(axis: Any, record: DemoRecord, names: list[str]) -> None:
    kill = record.kill
    if kill is None:
        return
    row = names.index(kill.learner)
    axis.plot([kill.at_s], [row], marker="X", ms=11, color=MARK, mec="white", mew=1, clip_on=False)
    axis.plot([kill.back_at_s], [row], marker=">", ms=10, color=MARK, mec="white", mew=1)
    middle = (kill.at_s + kill.back_at_s) / 2
    axis.text(middle, row, f"SIGKILL, {kill.back_at_s - kill.at_s:.0f} s down", color=MARK, ha="center", va="center")


def label_of(record: DemoRecord, name: str) -> str:
    slowdown = record.processes_of(name)[0].slowdown
    return name if slowdown == 1 else f"{name} ({slowdown:g}x slower)"


def process_end(process: ProcessRecord) -> float:
    if process.ended_s is not None:
        return process.ended_s
    return process.steps[-1].t if process.steps else process.started_s


def spread(fragment: int, record: DemoRecord) -> float:
    return (fragment / max(1, record.fragments - 1) - 0.5) * 0.46
