"""The tables of docs/results/quality.md. Each one asks for the runs that it shows."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import product
from statistics import fmean

from benchmarks.quality.growth import GrowingRun
from benchmarks.quality.results import Results
from benchmarks.quality.run import DATA_PARALLEL, TORCHFT, Run
from benchmarks.quality.script_tables import AUTO, held_out_scripts, larger_scripts, own_scripts, script_conditions
from benchmarks.quality.workloads import WORKLOADS

SHORT_BETA2, LONG_BETA2 = 0.95, 0.999  # that of many pretraining recipes, and torch's default
SEEDS = (0, 1, 2)
SMALL = Run(AUTO, "small", beta2=LONG_BETA2)
LONG = replace(SMALL, steps=4800)
MUON_LR = 0.012  # data-parallel's best on the small task with four learners
BEST_TORCHFT = "fragments=4 delay=5 alpha=0.25 outer_lr=0.4 momentum=0.86"  # in the race, at H = 24 and lr = 0.0045
BY_TRAFFIC = {
    "`auto`": LONG,
    "`auto`, `int2`, H = 72": replace(LONG, method=f"{AUTO} sync_every=72 wire_dtype=int2 downlink_dtype=int2"),
    **{
        f"torchft, H = {h}": replace(LONG, method=f"{TORCHFT} sync_every={h} {BEST_TORCHFT}", lr=0.0045)
        for h in (24, 240)
    },
}
WIDER = Run(AUTO, "gpt2-2k", lr=0.001, steps=400)
BY_LENGTH = {"the small task": SMALL, "next byte": replace(SMALL, task="next-byte", lr=0.005)}
LEARNERS, LENGTHS = (2, 4, 8), (300, 1200, 4800)

Table = Iterator[list[str]]  # the header, then the rows


def gap(loss: float, baseline: float) -> str:
    return f"{100 * (loss / baseline - 1):+z.1f} %"


def beside(loss: float, baseline: float) -> str:
    return f"{loss:.3f} ({gap(loss, baseline)})"


def listed(losses: Sequence[float]) -> str:
    return ", ".join(f"{loss:.3f}" for loss in losses)


def tokens(run: Run) -> str:
    workload = WORKLOADS[run.task]
    return f"{run.learners * run.steps * workload.batch * workload.context / 1e6:.1f} M"


def synchronous(run: Run) -> Run:
    return replace(run, method=DATA_PARALLEL, beta2=SHORT_BETA2)


def tuned_adamw(results: Results, run: Run) -> Run:
    """Returns data-parallel training at its best rate, with the better β₂ at that rate."""
    best = results.at_best(synchronous(run))
    return min(best, replace(best, beta2=LONG_BETA2), key=results.losses)


def over_seeds(results: Results, run: Run, seeds: Sequence[int]) -> list[float]:
    return results.losses(*(replace(run, seed=seed) for seed in seeds))


def by_learners(results: Results) -> Table:
    yield ["learners", "tokens", "data-parallel", "its rate and β₂", "`auto`", "gap of the means", "times less traffic"]
    for learners, seeds, first_lr in ((2, SEEDS, 0.006), (8, SEEDS, 0.006), (16, SEEDS, 0.012), (64, (0,), 0.012)):
        run = replace(SMALL, learners=learners)
        best = tuned_adamw(results, replace(run, lr=first_lr))
        baseline, ours = (over_seeds(results, one, seeds) for one in (best, run))
        case = [str(learners), tokens(run), listed(baseline), f"{best.lr:g} and {best.beta2:g}"]
        yield [*case, listed(ours), gap(fmean(ours), fmean(baseline)), f"{results.of(run)[0].less_traffic:.0f}"]


def script_alone(run: Run) -> Run:
    """It keeps its batch and its rate, and makes the steps of all learners."""
    return replace(run, method=DATA_PARALLEL, learners=1, steps=run.learners * run.steps)


def by_length(results: Results) -> Table:
    yield ["model", "steps of each learner", *(f"{learners} learners" for learners in LEARNERS)]
    for (name, base), steps in product(BY_LENGTH.items(), LENGTHS):
        runs = [replace(base, learners=learners, steps=steps) for learners in LEARNERS]
        yield [name, f"{steps:,}", *map(beside, results.losses(*runs), results.losses(*map(script_alone, runs)))]


def against_muon(results: Results) -> Table:
    yield ["learners", "data-parallel Muon", "its rate", "`auto` with AdamW", "`auto` with Muon"]
    for run in (replace(SMALL, learners=learners) for learners in (2, 8, 16)):
        with_muon = replace(run, lr=MUON_LR, muon=True)
        best = results.at_best(replace(with_muon, method=DATA_PARALLEL))
        baseline, *ours = results.losses(best, run, with_muon)
        yield [str(run.learners), f"{baseline:.3f}", f"{best.lr:g}", *(beside(loss, baseline) for loss in ours)]


def language_models(results: Results) -> Table:
    yield ["tokens", "data-parallel AdamW", "with a rate for the tables", "data-parallel Muon", "`auto` with AdamW"]
    adamw = results.at_best(synchronous(WIDER))
    tables = results.at_best(replace(adamw, table_rate=32.0), "table_rate")
    muon = results.at_best(replace(adamw, lr=0.008, muon=True))
    baseline, *others = results.losses(adamw, tables, muon, replace(WIDER, lr=adamw.lr))
    yield [tokens(WIDER), f"{baseline:.3f}", *(beside(loss, baseline) for loss in others)]


def by_growth(results: Results) -> Table:
    yield ["method", "4 learners", "growing to 16", "gap of the means"]
    for name, method in {"`auto`": AUTO, "data-parallel": DATA_PARALLEL}.items():
        runs = [GrowingRun(method, SMALL.task, beta2=LONG_BETA2, most_learners=most) for most in (4, 16)]
        steady, grown = (over_seeds(results, run, SEEDS) for run in runs)
        yield [name, listed(steady), listed(grown), gap(fmean(grown), fmean(steady))]


def by_traffic(results: Results) -> Table:
    yield ["method", "times less traffic", "loss"]
    baseline, *outcomes = results.of(tuned_adamw(results, LONG), *BY_TRAFFIC.values())
    yield ["data-parallel", f"{baseline.less_traffic:.0f}", f"{baseline.loss:.3f}"]
    for name, outcome in zip(BY_TRAFFIC, outcomes, strict=True):
        yield [name, f"{outcome.less_traffic:.0f}", beside(outcome.loss, baseline.loss)]


def by_link(results: Results) -> Table:
    yield ["steps for the model", "loss", "steps between syncs"]
    runs = [replace(SMALL, model_steps=steps) for steps in (0.0, 24.0, 48.0, 96.0)]
    outcomes = results.of(*runs)
    for run, one in zip(runs, outcomes, strict=True):
        yield [f"{run.model_steps:g}", beside(one.loss, outcomes[0].loss), f"{one.steps_between_syncs:.0f}"]


def by_setting(results: Results) -> Table:
    yield ["change", "loss", "times less traffic"]
    runs = {
        "none": SMALL,
        "`sync_every = 8`": replace(SMALL, method=f"{AUTO} sync_every=8"),
        "`bf16` in both directions": replace(SMALL, method=f"{AUTO} wire_dtype=bf16 downlink_dtype=bf16"),
        f"β₂ = {SHORT_BETA2}": replace(SMALL, beta2=SHORT_BETA2),
        "no preset": replace(SMALL, method="preset=none"),
    }
    outcomes = results.of(*runs.values())
    for name, one in zip(runs, outcomes, strict=True):
        yield [name, beside(one.loss, outcomes[0].loss), f"{one.less_traffic:.0f}"]


TABLES: dict[str, Callable[[Results], Table]] = {
    table.__name__: table
    for table in (
        own_scripts,
        larger_scripts,
        held_out_scripts,
        script_conditions,
        by_learners,
        against_muon,
        by_length,
        by_growth,
        by_traffic,
        by_link,
        by_setting,
        language_models,
    )
}
