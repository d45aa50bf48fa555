"""The README's picture: the table of the speed-up, drawn against the number of learners."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.quality.results import PAGE, Results
from benchmarks.quality.script_tables import LEARNERS, TUNED_RANKS, SpeedUp, mean_of, speed_ups_of
from benchmarks.quality.scripts import PANEL, SCRIPTS, SHORT

PICTURE = PAGE.with_name("speed_up.png")
OURS, DDP, IDEAL = "#0b62c4", "#c4570b", "#777777"


def draw_means(
    axes: Axes, counts: Sequence[int], columns: Sequence[Sequence[SpeedUp]], label: str, color: str, style: str
) -> None:
    means = [mean_of(column).value for column in columns]
    axes.plot(counts, means, style, color=color, label=label, lw=2.5 if color == OURS else 1.3)


def draw_group(axes: Axes, results: Results, scripts: Sequence[str]) -> None:
    columns = list(zip(*(speed_ups_of(results, script) for script in scripts), strict=True))
    ours, root_rule, best = (columns[n * len(LEARNERS) :][: len(LEARNERS)] for n in range(3))
    values = np.array([[one.value for one in column] for column in ours])
    draw_means(axes, LEARNERS, ours, "diloco, mean", OURS, "o-")
    spread = values.min(axis=1), values.max(axis=1)
    axes.fill_between(LEARNERS, *spread, color=OURS, alpha=0.15, lw=0, label="diloco, worst to best script")
    draw_means(axes, LEARNERS, root_rule, "DDP, at √ranks times the rate", DDP, "s-")
    draw_means(axes, TUNED_RANKS, best, "DDP, best rate for each script", DDP, "^--")
    axes.plot(LEARNERS, LEARNERS, ":", color=IDEAL, label="ideal")
    steps = sorted({SCRIPTS[script].steps for script in scripts})
    lengths = f"{steps[0]:,}" + (f" to {steps[-1]:,}" if len(steps) > 1 else "")
    axes.set(title=f"{len(scripts)} scripts of {lengths} steps", xlabel="learners, or ranks of DDP", xticks=LEARNERS)
    axes.set_xlim(0, LEARNERS[-1] + 1)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(axis="y", alpha=0.25)


def picture(results: Results) -> Figure:
    figure = Figure(figsize=(10, 3.7), dpi=110, layout="constrained")
    left, right = figure.subplots(1, 2, sharey=True)
    draw_group(left, results, list(PANEL))
    draw_group(right, results, list(SHORT))
    left.set(ylabel="speed-up at equal held-out loss", ylim=(0, None))
    left.legend(frameon=False, loc="upper left", fontsize=9)
    return figure
