"""The tables of pretraining against data-parallel training. Each one asks for the runs that it shows."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.quality.results import Results
from benchmarks.quality.run import DATA_PARALLEL, TORCHFT, Run
from benchmarks.quality.script_tables import AUTO, Table
from benchmarks.quality.workloads import WORKLOADS

SHORT_BETA2, LONG_BETA2 = 0.95, 0.999  # that of many pretraining recipes, and torch's default
SMALL = Run(AUTO, "small", beta2=LONG_BETA2)
LONG = replace(SMALL, steps=4800)
LLAMA = Run(AUTO, "llama-1k", learners=16, lr=0.005, steps=600, beta2=SHORT_BETA2)
WIDER = Run(AUTO, "gpt2-2k", lr=0.001, steps=400)
MUON_LR = 0.012  # data-parallel's best on the small task with four learners
BEST_TORCHFT = "fragments=4 delay=5 alpha=0.25 outer_lr=0.4 momentum=0.86"  # in the race, at H = 24 and lr = 0.0045
BY_TRAFFIC = {
    "`auto`": LONG,
    **{
        f"torchft, H = {h}": replace(LONG, method=f"{TORCHFT} sync_every={h} {BEST_TORCHFT}", lr=0.0045)
        for h in (24, 240)
    },
}


def gap(loss: float, baseline: float) -> str:
    return f"{100 * (loss / baseline - 1):+z.1f} %"


def beside(loss: float, baseline: float) -> str:
    return f"{loss:.3f} ({gap(loss, baseline)})"


def tokens(run: Run) -> str:
    workload = WORKLOADS[run.task]
    return f"{run.learners * run.steps * workload.batch * workload.context / 1e6:.1f} M"


def synchronous(run: Run) -> Run:
    return replace(run, method=DATA_PARALLEL, beta2=SHORT_BETA2)


def tuned_adamw(results: Results, run: Run) -> Run:
    """Returns data-parallel training at its best rate, with the better β₂ at that rate."""
    best = results.at_best(synchronous(run))
    return min(best, replace(best, beta2=LONG_BETA2), key=results.losses)


def by_learners(results: Results) -> Table:
    baselines = "data-parallel AdamW", "data-parallel Muon"
    yield ["learners", "tokens", *baselines, "`auto`", "gap to AdamW", "gap to Muon", "times less traffic"]
    for learners, first_lr in (2, 0.006), (8, 0.006), (16, 0.012):
        run = replace(SMALL, learners=learners)
        muon = results.at_best(replace(run, method=DATA_PARALLEL, lr=MUON_LR, muon=True))
        *tuned, ours = results.of(tuned_adamw(results, replace(run, lr=first_lr)), muon, run)
        losses, gaps = [f"{one.loss:.3f}" for one in (*tuned, ours)], [gap(ours.loss, one.loss) for one in tuned]
        yield [str(learners), tokens(run), *losses, *gaps, f"{ours.less_traffic:.0f}"]


def usual_recipe(results: Results) -> Table:
    yield ["learners", "tokens", "data-parallel", "`auto`", "times less traffic"]
    baseline, ours = results.of(synchronous(LLAMA), LLAMA)
    losses = f"{baseline.loss:.3f}", beside(ours.loss, baseline.loss)
    yield [str(LLAMA.learners), tokens(LLAMA), *losses, f"{ours.less_traffic:.0f}"]


def wider_model(results: Results) -> Table:
    yield ["tokens", "data-parallel AdamW", "with a rate for the tables", "data-parallel Muon", "`auto` with AdamW"]
    adamw = results.at_best(synchronous(WIDER))
    tables = results.at_best(replace(adamw, table_rate=32.0), "table_rate")
    muon = results.at_best(replace(adamw, lr=0.008, muon=True))
    baseline, *others = results.losses(adamw, tables, muon, replace(WIDER, lr=adamw.lr))
    yield [tokens(WIDER), f"{baseline:.3f}", *(beside(loss, baseline) for loss in others)]


def by_traffic(results: Results) -> Table:
    yield ["method", "times less traffic", "loss"]
    baseline, *outcomes = results.of(tuned_adamw(results, LONG), *BY_TRAFFIC.values())
    yield ["data-parallel", f"{baseline.less_traffic:.0f}", f"{baseline.loss:.3f}"]
    for name, outcome in zip(BY_TRAFFIC, outcomes, strict=True):
        yield [name, f"{outcome.less_traffic:.0f}", beside(outcome.loss, baseline.loss)]


def by_setting(results: Results) -> Table:
    yield ["change", "loss", "times less traffic"]
    runs = {
        "none": SMALL,
        f"β₂ = {SHORT_BETA2}": replace(SMALL, beta2=SHORT_BETA2),
        f"Muon as the inner optimizer, at a rate of {MUON_LR}": replace(SMALL, lr=MUON_LR, muon=True),
        "preset `none`": replace(SMALL, method="preset=none"),
    }
    outcomes = results.of(*runs.values())
    for name, one in zip(runs, outcomes, strict=True):
        yield [name, beside(one.loss, outcomes[0].loss), f"{one.less_traffic:.0f}"]
