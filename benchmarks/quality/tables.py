"""The tables of docs/results/quality.md. Each one asks for the runs that it shows."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator
from dataclasses import replace

from benchmarks.quality.faults import FAULTS
from benchmarks.quality.results import Results
from benchmarks.quality.run import DATA_PARALLEL, TORCHFT, Run
from benchmarks.quality.task import TASKS
from benchmarks.quality.workloads import WORKLOADS

PRETRAIN, NO_PRESET = "preset=pretrain iso_floor=0", "preset=none"
LEARNERS, MANY_LEARNERS = (1, 2, 4, 8), (32, 64)
MODEL_STEPS = (0.0, 10.8, 24.0, 48.0, 96.0)
SLOW_LINK = MODEL_STEPS[1]
CONFIRMATIONS = {"llama": 6, "experts": 3}  # learners
SEEDS = (0, 1, 2)
SEED_COLUMNS = ("data-parallel, seeds 0 to 2", "`preset = pretrain`", "mean")
FIXED = f"{PRETRAIN} fit=false"
TWO_SITES = Run(PRETRAIN, learners=2, model_steps=1.0, last_link_slower=100.0)
LONG = 4800  # steps
INT2 = "wire_dtype=int2 downlink_dtype=int2"
BEST_TORCHFT = "fragments=4 delay=5 alpha=0.25 momentum=0.8"  # of the race's search, at sync_every=24 and lr=0.0045
BY_TRAFFIC = {
    "`pretrain`": Run(PRETRAIN, steps=LONG),
    "`pretrain`, 240 steps for the model": Run(PRETRAIN, steps=LONG, model_steps=240.0),
    **{f"`pretrain`, `int2`, H = {h}": Run(f"{PRETRAIN} sync_every={h} {INT2}", steps=LONG) for h in (68, 72)},
    **{f"torchft, H = {h}": Run(f"{TORCHFT} sync_every={h} {BEST_TORCHFT}", lr=0.0045, steps=LONG) for h in (24, 240)},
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


def by_learners(results: Results) -> Table:
    yield ["learners", "data-parallel", "`preset = pretrain`", "no preset"]
    for learners in LEARNERS:
        baseline, *ours = results.losses(*(Run(m, learners=learners) for m in (DATA_PARALLEL, PRETRAIN, NO_PRESET)))
        yield [str(learners), f"{baseline:.3f}", *(beside(loss, baseline) for loss in ours)]
    for run in (Run(PRETRAIN, learners=learners) for learners in MANY_LEARNERS):
        baseline, loss = results.losses(synchronous(run), run)
        yield [str(run.learners), f"{baseline:.3f}", beside(loss, baseline), ""]


def by_link(results: Results) -> Table:
    yield ["steps for the model", "`preset = pretrain`", "steps between syncs", "complete rounds", "no preset"]
    links = {f"{steps:g}" if steps else "0 (free link)": Run(PRETRAIN, model_steps=steps) for steps in MODEL_STEPS}
    links["24, unequal learners"] = Run(PRETRAIN, model_steps=24.0, step_times=(1.0, 1.1, 1.25, 1.5))
    for name, run in links.items():
        baseline, ours, plain = results.of(synchronous(run), run, replace(run, method=NO_PRESET))
        rounds = [f"{ours.steps_between_syncs:.0f}", f"{100 * ours.complete_rounds:.0f} %"]
        yield [name, beside(ours.loss, baseline.loss), *rounds, beside(plain.loss, baseline.loss)]


def by_traffic(results: Results) -> Table:
    yield ["method", "times less traffic", "loss"]
    baseline, *outcomes = results.of(Run(DATA_PARALLEL, steps=LONG), *BY_TRAFFIC.values())
    for name, outcome in zip(BY_TRAFFIC, outcomes, strict=True):
        yield [name, f"{outcome.less_traffic:.0f}", beside(outcome.loss, baseline.loss)]


def by_fit(results: Results) -> Table:
    yield ["case", "data-parallel", "`preset = pretrain`", "with `fit = false`"]
    for name, run in {
        "16 learners": Run(PRETRAIN, learners=16),
        "Muon, at rate 0.012": Run(PRETRAIN, lr=0.012, muon=True),
        "two learners, with 1 and 100 steps for the model": TWO_SITES,
        "240 steps for the model, in a run of 4,800": Run(PRETRAIN, steps=LONG, model_steps=240.0),
    }.items():
        baseline, *ours = results.losses(synchronous(run), run, replace(run, method=FIXED))
        yield [name, f"{baseline:.3f}", *(beside(loss, baseline) for loss in ours)]


def other_data(results: Results) -> Table:
    yield ["task", "learning rate", "data-parallel", "`preset = pretrain`"]
    for name in ("domains", "vision"):
        best = results.at_best_lr(Run(DATA_PARALLEL, name))
        baseline, ours = results.losses(best, replace(best, method=PRETRAIN))
        yield [WORKLOADS[name].description, f"{best.lr:g}", f"{baseline:.3f}", beside(ours, baseline)]


def fine_tuning(results: Results) -> Table:
    yield ["before", "learning rate", "data-parallel", "`preset = finetune`"]
    untrained = Run(DATA_PARALLEL, "pretrained", steps=0)
    best = results.at_best_lr(replace(untrained, lr=0.0004, steps=96))
    before, baseline, ours = results.losses(untrained, best, replace(best, method="preset=finetune"))
    yield [f"{before:.3f}", f"{best.lr:g}", f"{baseline:.3f}", beside(ours, baseline)]


def fit_confirmed(results: Results) -> Table:
    yield ["case", "times less traffic", *SEED_COLUMNS]
    slow = Run(PRETRAIN, "llama", steps=LONG, model_steps=240.0)
    muon = results.at_best_lr(Run(DATA_PARALLEL, "llama", lr=0.012, muon=True))
    for name, run in {
        "16 learners": Run(PRETRAIN, "llama", learners=16),
        f"Muon, at its best rate of {muon.lr:g}": replace(muon, method=PRETRAIN),
        "240 steps for the model": slow,
        "the same, with `int4` fixed": replace(slow, method=on_wire("int4")),
        "`int2`, H = 72": Run(f"{PRETRAIN} sync_every=72 {INT2}", "llama", steps=LONG),
    }.items():
        yield [name, f"{results.of(run)[0].less_traffic:.0f}", *over_seeds(results, run)]


def short_run(results: Results) -> Table:
    yield ["AdamW alone", "`preset = pretrain`", "with `merge = mean`"]
    methods = DATA_PARALLEL, PRETRAIN, f"{PRETRAIN} merge=mean"
    baseline, *ours = results.losses(*(Run(method, "gpt2", learners=1, lr=0.0006, steps=96) for method in methods))
    yield [f"{baseline:.3f}", *(beside(loss, baseline) for loss in ours)]


def by_fault(results: Results) -> Table:
    yield ["healthy", *FAULTS.values()]
    healthy, *faulty = results.losses(*(Run(PRETRAIN, fault=fault) for fault in ("", *FAULTS)))
    yield [f"{healthy:.3f}", *(beside(loss, healthy) for loss in faulty)]


def by_grace(results: Results) -> Table:
    yield ["no preset, with", "loss", "complete rounds"]
    for settings in ("", "grace=adaptive", "grace_cap_s=0.05"):
        (outcome,) = results.of(Run(f"{NO_PRESET} {settings}".strip(), model_steps=SLOW_LINK))
        name = f"`{(settings or 'grace=auto').replace('=', ' = ')}`"
        yield [name, f"{outcome.loss:.3f}", f"{100 * outcome.complete_rounds:.0f} %"]


def one_slow_link(results: Results) -> Table:
    yield ["settings", "three learners", "and a fourth on a link 5 times slower", "its tokens merged"]
    for name, method in (("`preset = pretrain`", PRETRAIN), ("no preset", NO_PRESET)):
        run = Run(method, model_steps=SLOW_LINK)
        without, with_it = results.of(replace(run, learners=3), replace(run, last_link_slower=5.0))
        yield [name, f"{without.loss:.3f}", beside(with_it.loss, without.loss), f"{100 * with_it.merged:.0f} %"]


def other_tasks(results: Results) -> Table:
    yield ["task", "width", "learners", "learning rate", *SEED_COLUMNS]
    for name, learners in CONFIRMATIONS.items():
        best = results.at_best_lr(Run(DATA_PARALLEL, name, learners))
        task = [TASKS[name].description, str(TASKS[name].width), str(learners), f"{best.lr:g}"]
        yield [*task, *over_seeds(results, replace(best, method=PRETRAIN))]


def by_wire(results: Results) -> Table:
    yield ["task", "`bf16`", "`int4`, the preset's", "`int2`"]
    main = {"main task": [Run(PRETRAIN)], "main task, 48 steps for the model": [Run(PRETRAIN, model_steps=48.0)]}
    best = {name: results.at_best_lr(Run(DATA_PARALLEL, name, learners)) for name, learners in CONFIRMATIONS.items()}
    others = {TASKS[name].description: [replace(run, seed=seed) for seed in SEEDS] for name, run in best.items()}
    for name, runs in (main | others).items():
        methods = [on_wire("bf16"), PRETRAIN, *([on_wire("int2")] if name in main else [])]
        baseline, *rest = (statistics.mean(results.losses(*(replace(r, method=m) for r in runs))) for m in methods)
        yield [name, f"{baseline:.3f}", *(beside(loss, baseline) for loss in rest), *[""] * (2 - len(rest))]


def on_wire(codec: str) -> str:
    return f"{PRETRAIN} wire_dtype={codec} downlink_dtype={codec}"


TABLES: dict[str, Callable[[Results], Table]] = {
    table.__name__: table
    for table in (
        other_tasks,
        by_learners,
        by_link,
        one_slow_link,
        by_traffic,
        by_fit,
        other_data,
        fit_confirmed,
        fine_tuning,
        short_run,
        by_fault,
        by_grace,
        by_wire,
    )
}
