"""The plot of docs/results/quality.md."""

from __future__ import annotations

from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.quality.results import Results
from benchmarks.quality.run import DATA_PARALLEL, Run
from benchmarks.quality.tables import LEARNERS, MODEL_STEPS, NO_PRESET, PRETRAIN

METHODS = {
    DATA_PARALLEL: ("data-parallel", "black"),
    PRETRAIN: ("preset = pretrain", "C0"),
    NO_PRESET: ("no preset", "C1"),
}


def draw(results: Results, file: Path) -> None:
    figure = Figure(figsize=(9, 3.6), layout="constrained")
    left, right = figure.subplots(1, 2, sharey=True)
    for method, (label, colour) in METHODS.items():
        left.plot(results.losses(*(Run(method, learners=n) for n in LEARNERS)), "o-", color=colour, label=label)
        if method != DATA_PARALLEL:
            right.plot(results.losses(*(Run(method, model_steps=s) for s in MODEL_STEPS)), "o-", color=colour)
    together, alone = results.losses(Run(DATA_PARALLEL), Run(DATA_PARALLEL, learners=1))
    right.axhline(together, color="black", label="data-parallel on a free link")
    right.axhline(alone, color="grey", linestyle=":", label="one learner alone")
    left.set(title="Free link", xlabel="learners", ylabel="held-out loss at equal tokens")
    left.set_xticks(range(len(LEARNERS)), map(str, LEARNERS))
    right.set(title="Four learners on slow links", xlabel="steps that the link needs for the model in bf16")
    right.set_xticks(range(len(MODEL_STEPS)), [f"{steps:g}" for steps in MODEL_STEPS])
    for axes in (left, right):
        axes.grid(alpha=0.3)
        axes.legend()
    figure.savefig(file, dpi=110)
