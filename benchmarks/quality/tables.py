"""The tables of docs/results/quality.md. Each one asks for the runs that it shows."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator
from dataclasses import replace

from benchmarks.quality.faults import FAULTS
from benchmarks.quality.growth import GrowingRun
from benchmarks.quality.results import Results
from benchmarks.quality.run import DATA_PARALLEL, TORCHFT, Run
from benchmarks.quality.script_tables import AUTO, held_out_scripts, larger_scripts, own_scripts, script_conditions
from benchmarks.quality.task import CONTEXT
from benchmarks.quality.workloads import WORKLOADS

PRETRAIN, NO_FLOOR, NO_PRESET = "preset=pretrain", "preset=pretrain iso_floor=0", "preset=none"
LANGUAGE_MODELS = (  # The search for the best rate starts at these rates.
    Run(DATA_PARALLEL, "gpt2-2k", lr=0.001, steps=400),
    Run(DATA_PARALLEL, "gpt2-2k", lr=0.001, steps=1200),
    Run(DATA_PARALLEL, "llama-4k", lr=0.002, steps=400),
    Run(DATA_PARALLEL, "gpt2-50k", learners=2, lr=0.001, steps=200),
)
SMALL = Run(PRETRAIN, "small")
LONG = replace(SMALL, steps=4800)
SLOW_LINK = 10.8  # steps for the model
LONG_BETA2 = 0.999  # torch's default
SEEDS = (0, 1, 2)
FRUGAL = f"{PRETRAIN} sync_every=72 wire_dtype=int2 downlink_dtype=int2"
BEST_TORCHFT = "fragments=4 delay=5 alpha=0.25 outer_lr=0.4 momentum=0.86"  # in the race, at H = 24 and lr = 0.0045
BY_TRAFFIC = {
    "`pretrain`": LONG,
    "`pretrain`, `int2`, H = 72": replace(LONG, method=FRUGAL),
    **{
        f"torchft, H = {h}": replace(LONG, method=f"{TORCHFT} sync_every={h} {BEST_TORCHFT}", lr=0.0045)
        for h in (24, 240)
    },
}

Table = Iterator[list[str]]  # the header, then the rows


def beside(loss: float, baseline: float) -> str:
    return f"{loss:.3f} ({100 * (loss / baseline - 1):+.1f} %)"


def synchronous(run: Run) -> Run:
    return replace(run, method=DATA_PARALLEL, model_steps=0.0, last_link_slower=1.0)


def over_seeds(results: Results, run: Run) -> list[str]:
    baseline, ours = (results.losses(*(replace(one, seed=seed) for seed in SEEDS)) for one in (synchronous(run), run))
    each = [", ".join(f"{loss:.3f}" for loss in some) for some in (baseline, ours)]
    return [*each, beside(statistics.mean(ours), statistics.mean(baseline))]


def language_models(results: Results) -> Table:
    losses = ["data-parallel, seeds 0 to 2", "`preset = pretrain`", "mean"]
    yield ["model", "learners", "steps", "learning rate", *losses, "global weights trail by"]
    for baseline in LANGUAGE_MODELS:
        run = replace(results.at_best(baseline), method=PRETRAIN)
        case = [WORKLOADS[run.task].description, str(run.learners), f"{run.steps:,}", f"{run.lr:g}"]
        trails = max(one.trails for one in results.of(*(replace(run, seed=seed) for seed in SEEDS)))
        yield [*case, *over_seeds(results, run), f"{100 * trails:z.1f} %"]


def stronger_baselines(results: Results) -> Table:
    yield ["inner optimizer", "data-parallel", "`preset = pretrain`"]
    adamw = results.at_best(LANGUAGE_MODELS[0])
    muon = results.at_best(replace(adamw, lr=0.008, muon=True))
    tables, our_tables = (
        results.at_best(replace(adamw, method=method, table_rate=start), "table_rate")
        for method, start in ((DATA_PARALLEL, 32.0), (PRETRAIN, 8.0))
    )
    factors = f"{tables.table_rate:g} times the rate for the tables, or {our_tables.table_rate:g} under `pretrain`"
    for name, runs in {
        "AdamW": (adamw, replace(adamw, method=PRETRAIN)),
        f"AdamW, with {factors}": (tables, our_tables),
        f"Muon, at a rate of {muon.lr:g}": (muon, replace(muon, method=PRETRAIN)),
    }.items():
        baseline, ours = results.losses(*runs)
        yield [name, f"{baseline:.3f}", beside(ours, baseline)]


def long_run(results: Results) -> Table:
    yield ["method", "learning rate", "of the tables", "loss"]
    ours = Run(PRETRAIN, "gpt2-50k", learners=2, lr=0.001, steps=2000)
    adamw = results.at_best(replace(synchronous(ours), lr=0.0005))
    runs = {
        "data-parallel AdamW": adamw,
        "the same with a rate for the tables": results.at_best(replace(adamw, table_rate=8.0), "table_rate"),
        "data-parallel Muon": results.at_best(replace(adamw, lr=0.002, muon=True)),
        "`pretrain` with AdamW": ours,
    }
    losses = results.losses(*runs.values())
    for (name, run), loss in zip(runs.items(), losses, strict=True):
        yield [name, f"{run.lr:g}", f"{run.lr * run.table_rate:g}", beside(loss, losses[0])]


def untied_tables(results: Results) -> Table:
    yield ["learning rate", "data-parallel", "`preset = pretrain`", "global weights trail by"]
    best = results.at_best(Run(DATA_PARALLEL, "llama-50k", learners=2, lr=0.002, steps=200))
    baseline, ours = results.of(best, replace(best, method=PRETRAIN))
    yield [f"{best.lr:g}", f"{baseline.loss:.3f}", beside(ours.loss, baseline.loss), f"{100 * ours.trails:.1f} %"]


def other_tasks(results: Results) -> Table:
    yield ["task", "learners", "seeds", "data-parallel", "`preset = pretrain`", "with `iso_floor = 0`"]
    for name, learners, seeds in (("gpt", 4, 1), ("experts", 3, 3), ("domains", 4, 1), ("vision", 4, 1)):
        best = results.at_best(Run(DATA_PARALLEL, name, learners))
        baseline, *ours = (
            statistics.mean(results.losses(*(replace(best, method=method, seed=seed) for seed in range(seeds))))
            for method in (DATA_PARALLEL, PRETRAIN, NO_FLOOR)
        )
        case = [WORKLOADS[name].description, str(learners), str(seeds)]
        yield [*case, f"{baseline:.3f}", *(beside(loss, baseline) for loss in ours)]


def by_learners(results: Results) -> Table:
    yield ["learners", "data-parallel", "`preset = pretrain`", "no preset"]
    for run in (replace(SMALL, learners=learners) for learners in (2, 4, 8, 16, 64)):
        baseline, ours = results.losses(synchronous(run), run)
        plain = beside(*results.losses(replace(run, method=NO_PRESET)), baseline) if run.learners <= 8 else ""
        yield [str(run.learners), f"{baseline:.3f}", beside(ours, baseline), plain]


def many_learners(results: Results) -> Table:
    yield ["learners", "tokens", "data-parallel", "its rate and β₂", "`preset = auto`", "times less traffic"]
    for run in (replace(SMALL, method=AUTO, learners=learners, beta2=LONG_BETA2) for learners in (8, 16)):
        (ours,) = results.of(run)
        tuned = results.at_best(replace(synchronous(run), beta2=SMALL.beta2))
        best = min(tuned, replace(tuned, beta2=LONG_BETA2), key=results.losses)
        (baseline,), tokens = results.losses(best), run.learners * run.steps * WORKLOADS[run.task].batch * CONTEXT
        case = [str(run.learners), f"{tokens / 1e6:.1f} M", f"{baseline:.3f}", f"{best.lr:g} and {best.beta2:g}"]
        yield [*case, beside(ours.loss, baseline), f"{ours.less_traffic:.0f}"]


def by_growth(results: Results) -> Table:
    yield ["most learners", "loss", "steps between syncs"]
    runs = [GrowingRun(AUTO, SMALL.task, beta2=LONG_BETA2, most_learners=most) for most in (4, 16)]
    outcomes = results.of(*runs)
    for run, one in zip(runs, outcomes, strict=True):
        yield [str(run.most_learners), beside(one.loss, outcomes[0].loss), f"{one.steps_between_syncs:.0f}"]


def by_link(results: Results) -> Table:
    yield ["steps for the model", "`preset = pretrain`", "steps between syncs", "complete rounds"]
    links = {f"{steps:g}": replace(SMALL, model_steps=steps) for steps in (0.0, 24.0, 48.0, 96.0)}
    links["24, unequal learners"] = replace(SMALL, model_steps=24.0, step_times=(1.0, 1.1, 1.25, 1.5))
    for name, run in links.items():
        baseline, ours = results.of(synchronous(run), run)
        rounds = [f"{ours.steps_between_syncs:.0f}", f"{100 * ours.complete_rounds:.0f} %"]
        yield [name, beside(ours.loss, baseline.loss), *rounds]


def by_traffic(results: Results) -> Table:
    yield ["method", "times less traffic", "loss"]
    baseline, *outcomes = results.of(synchronous(LONG), *BY_TRAFFIC.values())
    yield ["data-parallel", f"{baseline.less_traffic:.0f}", f"{baseline.loss:.3f}"]
    for name, outcome in zip(BY_TRAFFIC, outcomes, strict=True):
        yield [name, f"{outcome.less_traffic:.0f}", beside(outcome.loss, baseline.loss)]


def by_fit(results: Results) -> Table:
    yield ["case", "data-parallel", "`preset = pretrain`", "with `fit = false`"]
    muon = results.at_best(replace(synchronous(SMALL), lr=0.012, muon=True))
    two_sites = replace(SMALL, learners=2, model_steps=1.0, last_link_slower=100.0)
    for name, run in {
        "16 learners": replace(SMALL, learners=16),
        f"Muon, at a rate of {muon.lr:g}": replace(muon, method=PRETRAIN),
        "two learners, with 1 and 100 steps for the model": two_sites,
    }.items():
        baseline, *ours = results.losses(synchronous(run), run, replace(run, method=f"{PRETRAIN} fit=false"))
        yield [name, f"{baseline:.3f}", *(beside(loss, baseline) for loss in ours)]


def short_run(results: Results) -> Table:
    yield ["AdamW alone", "`preset = pretrain`", "global weights trail by", "with `iso_floor = 0`"]
    methods = DATA_PARALLEL, PRETRAIN, NO_FLOOR
    alone, ours, without = results.of(*(Run(method, "gpt2", learners=1, lr=0.0006, steps=96) for method in methods))
    trails = f"{100 * ours.trails:.1f} %"
    yield [f"{alone.loss:.3f}", beside(ours.loss, alone.loss), trails, beside(without.loss, alone.loss)]


def by_fault(results: Results) -> Table:
    yield ["healthy", *FAULTS.values()]
    healthy, *faulty = results.losses(*(replace(SMALL, fault=fault) for fault in ("", *FAULTS)))
    yield [f"{healthy:.3f}", *(beside(loss, healthy) for loss in faulty)]


def by_grace(results: Results) -> Table:
    yield ["no preset, with", "loss", "complete rounds"]
    for settings in ("", "grace=adaptive", "grace_cap_s=0.05"):
        (outcome,) = results.of(Run(f"{NO_PRESET} {settings}".strip(), model_steps=SLOW_LINK))
        name = f"`{(settings or 'grace=auto').replace('=', ' = ')}`"
        yield [name, f"{outcome.loss:.3f}", f"{100 * outcome.complete_rounds:.0f} %"]


def one_slow_link(results: Results) -> Table:
    yield ["three learners", "and a fourth on a link 5 times slower", "its tokens merged"]
    run = replace(SMALL, model_steps=SLOW_LINK)
    without, with_it = results.of(replace(run, learners=3), replace(run, last_link_slower=5.0))
    yield [f"{without.loss:.3f}", beside(with_it.loss, without.loss), f"{100 * with_it.merged:.0f} %"]


def by_wire(results: Results) -> Table:
    yield ["steps for the model", "`bf16`", "`int4`, the preset's", "`int2`"]
    methods = on_wire("bf16"), PRETRAIN, on_wire("int2")
    for steps in (0.0, 48.0):
        baseline, *rest = results.losses(*(replace(SMALL, method=method, model_steps=steps) for method in methods))
        yield [f"{steps:g}", f"{baseline:.3f}", *(beside(loss, baseline) for loss in rest)]


def on_wire(codec: str) -> str:
    return f"{PRETRAIN} wire_dtype={codec} downlink_dtype={codec}"


TABLES: dict[str, Callable[[Results], Table]] = {
    table.__name__: table
    for table in (
        own_scripts,
        larger_scripts,
        held_out_scripts,
        script_conditions,
        language_models,
        stronger_baselines,
        long_run,
        untied_tables,
        other_tasks,
        by_learners,
        many_learners,
        by_growth,
        by_link,
        one_slow_link,
        by_traffic,
        by_fit,
        short_run,
        by_fault,
        by_grace,
        by_wire,
    )
}
