"""The rows of `diloco bench all` as a picture: how far each is from its goal."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from matplotlib import rc_context
from matplotlib.figure import Figure

from diloco._lab.bench.rows import Row
from diloco._tools.report import save_picture

REACHED, MISSED, GOAL = "#3a9e78", "#d1495b", "#1b263b"


def margin(row: Row) -> float:
    """Returns the factor by which a row beats its goal, which is below 1 if it falls short."""
    if row.op == ">=":
        return row.ratio / row.goal
    return row.goal / row.ratio if row.ratio > 0 else float("inf")


def draw(rows: Sequence[Row], title: str, path: str) -> None:
    """Writes the picture; the format follows the name's ending (png if it has none)."""

    style: Any = {"font.size": 9, "axes.spines.top": False, "axes.spines.right": False, "axes.edgecolor": "#8d99a6"}
    with rc_context(style):
        figure = Figure(figsize=(10, 1.2 + 0.32 * len(rows)), layout="constrained")
        axes = figure.add_subplot()
        bars = [min(max(margin(row), 1 / 16), 16.0) for row in rows]
        places = range(len(rows))
        for at, row, bar in zip(places, rows, bars, strict=True):
            colour = REACHED if row.reached else MISSED
            axes.plot([1, bar], [at, at], color=colour, linewidth=7, solid_capstyle="butt")
            axes.annotate(
                f"{row.ratio:.3g} ({row.op} {row.goal:g})",
                (max(bar, 1), at),
                xytext=(6, 0),
                textcoords="offset points",
                va="center",
                color=colour,
            )
        axes.axvline(1, color=GOAL, linewidth=1)
        axes.set_xscale("log", base=2)
        axes.set_xlim(min(0.25, min(bars, default=1) / 2), 4 * max([2.0, *bars]))  # with room for the numbers
        axes.set_yticks(list(places), [row.name for row in rows])
        axes.set_ylim(max(1, len(rows)) - 0.5, -0.5)
        axes.set_xlabel("times as good as the goal asks")
        axes.set_title(title, loc="left", fontweight="bold")
        save_picture(figure, path)
