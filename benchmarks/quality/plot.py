"""The plot of docs/results/quality.md."""

from __future__ import annotations

from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.quality.results import Results
from benchmarks.quality.run import TORCHFT
from benchmarks.quality.script_tables import AUTO
from benchmarks.quality.tables import BY_TRAFFIC, LONG, tuned_adamw


def draw(results: Results, file: Path) -> None:
    figure = Figure(figsize=(7, 3.8), layout="constrained")
    axes = figure.subplots()
    (baseline,) = results.losses(tuned_adamw(results, LONG))
    axes.plot(1, baseline, "o", color="black", label="data-parallel")
    axes.axhline(baseline, color="black", linestyle=":")
    for method, label in ((AUTO, "preset = auto"), (TORCHFT, "torchft's DiLoCo")):
        outcomes = results.of(*(run for run in BY_TRAFFIC.values() if run.method.startswith(method)))
        axes.plot([one.less_traffic for one in outcomes], [one.loss for one in outcomes], "o-", label=label)
    axes.set(
        xscale="log", xlabel="times less traffic than data-parallel in bf16", ylabel="held-out loss at equal tokens"
    )
    axes.xaxis.set_major_formatter("{x:g}")
    axes.grid(alpha=0.3)
    axes.legend()
    figure.savefig(file, dpi=110)
