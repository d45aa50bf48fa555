"""Pictures: goodput against chips, the learners' timelines, utilisation against bandwidth, and bars for the rest."""

from __future__ import annotations

from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from diloco._lab.simulate import published
from diloco._lab.simulate.bandwidth import GRID, METHODS, job, utilisations
from diloco._lab.simulate.core import Spec, timeline
from diloco._lab.simulate.table import Cell, PaperTable

COLOURS = {"trains": "#4c9f70", "shrinks": "#c44e52", "restarts": "#c44e52", "grows": "#e0a030", "empty": "#333333"}
TIMELINE_S = 600.0


def figure(panels: int, width: float = 6.5) -> tuple[Figure, list[Axes]]:

    made = Figure(figsize=(width * panels, 4.6), layout="constrained")
    return made, [made.add_subplot(1, panels, i + 1) for i in range(panels)]


def draw_goodput(axes: Axes, table: PaperTable, key: str) -> None:
    """Draws our values as lines, and the paper's as crosses."""
    for name, cells in table.rows:
        chips = [cell["chips"] for cell in cells]
        (line,) = axes.plot(chips, [cell[key] for cell in cells], marker=".", label=name)
        paper = [(cell["chips"], cell["paper"]) for cell in cells if cell["paper"] is not None]
        if paper:
            axes.plot(*zip(*paper, strict=True), "x", color=line.get_color())
    axes.set(xscale="log", xlabel="chips", ylabel=f"{key}, %", ylim=(0, 103), title=f"{table.title} (x: the paper)")
    axes.legend(fontsize="small")


def draw_timelines(axes: Axes, learners: list[Spec], horizon_s: float, title: str) -> None:
    """Draws a timeline for each learner. They have failures and a seed, as in csrc/diloco/lab/lab_json.h."""
    for i, learner in enumerate(learners):
        spec = {"failures": learner["failures"], "horizon_s": horizon_s, "seed": learner["seed"]}
        for start, end, doing, _ in timeline(spec)["spans"]:
            axes.barh(i, end - start, left=start, color=COLOURS[doing], height=0.8)
    axes.set(xlabel="s", ylabel="learner", title=title)
    axes.invert_yaxis()

    legend = {"trains": "trains", "shrinks": "stops: slice lost", "grows": "stops: slice back"}
    axes.legend(
        handles=[Patch(color=COLOURS[k], label=text) for k, text in legend.items()], fontsize="small", loc="upper right"
    )


def draw_utilisation(axes: Axes, size: str) -> None:
    for name, method in METHODS.items():
        percent = [100.0 * u for u in utilisations(job(published.MODELS[size], method), GRID)]
        (line,) = axes.plot(GRID, percent, label=name)
        axes.plot(published.TABLE_4[size][name], [100.0 * u for u in published.TARGETS], "x", color=line.get_color())
    axes.set(xscale="log", xlabel="Gbit/s", ylabel="compute utilisation, %", title=f"{size} parameters (x: the paper)")
    axes.legend(fontsize="small")


def draw_rows(axes: Axes, table: PaperTable, key: str) -> None:
    for name, cells in table.rows:
        places = range(len(cells))
        (line,) = axes.plot(places, [cell[key] for cell in cells], marker="o", label=name)
        axes.plot(places, [cell["paper"] for cell in cells], "x", color=line.get_color())
    axes.set(ylabel=key, title=f"{table.title} (x: the paper)")
    axes.set_xticks(range(len(table.columns)), table.columns)
    axes.legend(fontsize="small")


def of_table(table: PaperTable, key: str, learners: list[Spec]) -> Figure:
    cells: list[Cell] = table.cells
    if "gbit_per_s" in cells[0]:
        made, panels = figure(len(published.MODELS))
        for axes, size in zip(panels, published.MODELS, strict=True):
            draw_utilisation(axes, size)
    elif table.name in ("1a", "1b"):
        made, panels = figure(2)
        draw_goodput(panels[0], table, key)
        draw_timelines(
            panels[1], learners, TIMELINE_S, f"M = {len(learners)} at 2.4 million chips, the first 10 minutes"
        )
    else:
        made, panels = figure(1)
        draw_rows(panels[0], table, key)
    return made


def of_run(report: dict[str, Any], learners: list[Spec], horizon_s: float) -> Figure:
    """Draws the user's cluster: goodput by learners, timelines, what to improve, and utilisation by bandwidth."""
    made, panels = figure(4, 5.0)
    by_learners = report["by_learners"]
    for key in ("goodput", "uptime"):
        panels[0].plot(
            [row["learners"] for row in by_learners], [row[key] for row in by_learners], marker="o", label=key
        )
    panels[0].axhline(report["goal"]["goodput"], color="grey", linestyle=":", label="goal")
    panels[0].set(xscale="log", xlabel="learners", ylabel="%", title="goodput by learners")
    panels[0].legend(fontsize="small")
    draw_timelines(panels[1], learners, min(TIMELINE_S, horizon_s), "the first 10 minutes")
    gains = report["sensitivity"]
    panels[2].barh([row["change"] for row in gains], [row["gain"] for row in gains])
    panels[2].set(xlabel="points of goodput", title="what to improve first")
    panels[2].invert_yaxis()
    for name, curve in report["utilisation"].items():
        panels[3].plot(curve["gbit_per_s"], curve["percent"], label=name)
    panels[3].set(xscale="log", xlabel="Gbit/s", ylabel="compute utilisation, %", title="between islands")
    panels[3].legend(fontsize="small")
    return made
