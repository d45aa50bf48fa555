"""The picture of a report: both loss curves, and every fault on a timeline."""

from __future__ import annotations

from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from diloco._lab.chaos.job import LEARNERS
from diloco._lab.chaos.script import NETWORK_FAULTS, SYNCER
from diloco._tools.report import save_picture

COLOURS = {
    "stop": "#b8c2cc",
    "full_disk": "#c98b2b",
    "nan": "#8d6ab8",
    "flip": "#b06ab8",
    "scramble": "#5f4a9e",
    "loss": "#3a9e78",
    "delay": "#2a6fbb",
    "partition": "#1b263b",
    "silent_up": "#588157",
    "silent_down": "#a3b18a",
    "kill": "#d1495b",
}
ROWS = (SYNCER, *LEARNERS)


def draw(report: dict[str, Any], path: str) -> None:
    """Draws the losses and the faults, in the format of the path's ending."""
    figure = Figure(figsize=(11, 6.5), layout="constrained")
    figure.suptitle(
        f"{report['kills']} kills, violations: {len(report['violations'])}, goodput {report['goodput']:.0%} "
        f"(seed {report['seed']})"
    )
    draw_loss(figure.add_subplot(2, 1, 1), report["curves"])
    draw_faults(figure.add_subplot(2, 1, 2), report["faults"])
    save_picture(figure, path)


def draw_loss(axes: Axes, curves: dict[str, list[tuple[float, float]]]) -> None:
    for name, colour in (("undisturbed", "#5a6672"), ("disturbed", COLOURS["kill"])):
        points = curves[name]
        axes.plot([tokens / 1e6 for tokens, _ in points], [loss for _, loss in points], ".-", color=colour, label=name)
    axes.set(xlabel="merged tokens, millions", ylabel="held-out loss, nats per byte")
    axes.legend(frameon=False)


def draw_faults(axes: Axes, faults: list[dict[str, Any]]) -> None:
    """Draws a bar for each fault. The faults of a learner's link are a thin bar below its own."""
    for kind, colour in COLOURS.items():
        offset, height = (0.38, 0.18) if kind in NETWORK_FAULTS else (0.0, 0.5)
        if found := [fault for fault in faults if fault["kind"] == kind]:
            rows = [ROWS.index(fault["target"]) + offset for fault in found]
            lengths = [fault["until_s"] - fault["at_s"] for fault in found]
            axes.barh(rows, lengths, height, [fault["at_s"] for fault in found], color=colour, label=kind)
    axes.set_yticks(range(len(ROWS)), ROWS)
    axes.set(xlabel="seconds", xlim=(0, None), ylim=(len(ROWS) - 0.3, -1.5))
    axes.legend(ncols=6, loc="upper center", frameon=False)
