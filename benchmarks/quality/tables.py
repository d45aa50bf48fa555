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

PRETRAIN, NO_FLOOR, NO_PRESET = "preset=pretrain", "preset=pretrain iso_floor=0", "preset=none"
LANGUAGE_MODELS = (
    Run(PRETRAIN, "gpt2-2k", lr=0.001, steps=400),
    Run(PRETRAIN, "llama-4k", lr=0.001, steps=400),
    Run(PRETRAIN, "gpt2-50k", learners=2, lr=0.001, steps=200),
)
LEARNERS, MANY_LEARNERS = (1, 2, 4, 8), (32, 64)
MODEL_STEPS = (0.0, 10.8, 24.0, 48.0, 96.0)
SLOW_LINK = MODEL_STEPS[1]
CONFIRMATIONS = {"llama": 6, "experts": 3}  # learners
SEEDS = (0, 1, 2)
SEED_COLUMNS = ("data-parallel, seeds 0 to 2", "`preset = pretrain`", "mean")
FIXED = f"{NO_FLOOR} fit=false"
TWO_SITES = Run(NO_FLOOR, learners=2, model_steps=1.0, last_link_slower=100.0)
LONG = 4800  # steps
INT2 = "wire_dtype=int2 downlink_dtype=int2"
BEST_TORCHFT = "fragments=4 delay=5 alpha=0.25 momentum=0.8"  # of the race's search, at sync_every=24 and lr=0.0045
BY_TRAFFIC = {
    "`pretrain`": Run(NO_FLOOR, steps=LONG),
    "`pretrain`, 240 steps for the model": Run(NO_FLOOR, steps=LONG, model_steps=240.0),
    **{f"`pretrain`, `int2`, H = {h}": Run(f"{NO_FLOOR} sync_every={h} {INT2}", steps=LONG) for h in (68, 72)},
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


def language_models(results: Results) -> Table:
    yield ["model", "learners", "steps", "data-parallel", "`preset = pretrain`", "global weights trail by"]
    for run in LANGUAGE_MODELS:
        baseline, ours = results.of(synchronous(run), run)
        losses = [f"{baseline.loss:.3f}", beside(ours.loss, baseline.loss), f"{100 * ours.trails:z.1f} %"]
        yield [WORKLOADS[run.task].description, str(run.learners), f"{run.steps:,}", *losses]


def by_floor(results: Results) -> Table:
    yield ["task", "seeds", "`iso_floor = 0`", "`preset = pretrain`"]
    experts = [Run(NO_FLOOR, "experts", 3, lr=0.012, seed=seed) for seed in SEEDS]
    for runs in ([Run(NO_FLOOR)], experts, [Run(NO_FLOOR, "vision", lr=0.012)]):
        without = statistics.mean(results.losses(*runs))
        ours = statistics.mean(results.losses(*(replace(run, method=PRETRAIN) for run in runs)))
        yield [WORKLOADS[runs[0].task].description, str(len(runs)), f"{without:.3f}", beside(ours, without)]


def by_learners(results: Results) -> Table:
    yield ["learners", "data-parallel", "`preset = pretrain`", "no preset"]
    for learners in LEARNERS:
        baseline, *ours = results.losses(*(Run(m, learners=learners) for m in (DATA_PARALLEL, NO_FLOOR, NO_PRESET)))
        yield [str(learners), f"{baseline:.3f}", *(beside(loss, baseline) for loss in ours)]
    for run in (Run(NO_FLOOR, learners=learners) for learners in MANY_LEARNERS):
        baseline, loss = results.losses(synchronous(run), run)
        yield [str(run.learners), f"{baseline:.3f}", beside(loss, baseline), ""]


def by_link(results: Results) -> Table:
    yield ["steps for the model", "`preset = pretrain`", "steps between syncs", "complete rounds", "no preset"]
    links = {f"{steps:g}" if steps else "0 (free link)": Run(NO_FLOOR, model_steps=steps) for steps in MODEL_STEPS}
    links["24, unequal learners"] = Run(NO_FLOOR, model_steps=24.0, step_times=(1.0, 1.1, 1.25, 1.5))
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
        "16 learners": Run(NO_FLOOR, learners=16),
        "Muon, at rate 0.012": Run(NO_FLOOR, lr=0.012, muon=True),
        "two learners, with 1 and 100 steps for the model": TWO_SITES,
        "240 steps for the model, in a run of 4,800": Run(NO_FLOOR, steps=LONG, model_steps=240.0),
    }.items():
        baseline, *ours = results.losses(synchronous(run), run, replace(run, method=FIXED))
        yield [name, f"{baseline:.3f}", *(beside(loss, baseline) for loss in ours)]


def other_data(results: Results) -> Table:
    yield ["task", "learning rate", "data-parallel", "`preset = pretrain`"]
    for name in ("domains", "vision"):
        best = results.at_best_lr(Run(DATA_PARALLEL, name))
        baseline, ours = results.losses(best, replace(best, method=NO_FLOOR))
        yield [WORKLOADS[name].description, f"{best.lr:g}", f"{baseline:.3f}", beside(ours, baseline)]


def fine_tuning(results: Results) -> Table:
    yield ["before", "learning rate", "data-parallel", "`preset = finetune`"]
    untrained = Run(DATA_PARALLEL, "pretrained", steps=0)
    best = results.at_best_lr(replace(untrained, lr=0.0004, steps=96))
    before, baseline, ours = results.losses(untrained, best, replace(best, method="preset=finetune"))
    yield [f"{before:.3f}", f"{best.lr:g}", f"{baseline:.3f}", beside(ours, baseline)]


def fit_confirmed(results: Results) -> Table:
    yield ["case", "times less traffic", *SEED_COLUMNS]
    slow = Run(NO_FLOOR, "llama", steps=LONG, model_steps=240.0)
    muon = results.at_best_lr(Run(DATA_PARALLEL, "llama", lr=0.012, muon=True))
    for name, run in {
        "16 learners": Run(NO_FLOOR, "llama", learners=16),
        f"Muon, at its best rate of {muon.lr:g}": replace(muon, method=NO_FLOOR),
        "240 steps for the model": slow,
        "the same, with `int4` fixed": replace(slow, method=on_wire("int4")),
        "`int2`, H = 72": Run(f"{NO_FLOOR} sync_every=72 {INT2}", "llama", steps=LONG),
    }.items():
        yield [name, f"{results.of(run)[0].less_traffic:.0f}", *over_seeds(results, run)]


def short_run(results: Results) -> Table:
    yield ["AdamW alone", "`preset = pretrain`", "global weights trail by", "with `iso_floor = 0`"]
    methods = DATA_PARALLEL, PRETRAIN, NO_FLOOR
    alone, ours, without = results.of(*(Run(method, "gpt2", learners=1, lr=0.0006, steps=96) for method in methods))
    trails = f"{100 * ours.trails:.1f} %"
    yield [f"{alone.loss:.3f}", beside(ours.loss, alone.loss), trails, beside(without.loss, alone.loss)]


def by_fault(results: Results) -> Table:
    yield ["healthy", *FAULTS.values()]
    healthy, *faulty = results.losses(*(Run(NO_FLOOR, fault=fault) for fault in ("", *FAULTS)))
    yield [f"{healthy:.3f}", *(beside(loss, healthy) for loss in faulty)]


def by_grace(results: Results) -> Table:
    yield ["no preset, with", "loss", "complete rounds"]
    for settings in ("", "grace=adaptive", "grace_cap_s=0.05"):
        (outcome,) = results.of(Run(f"{NO_PRESET} {settings}".strip(), model_steps=SLOW_LINK))
        name = f"`{(settings or 'grace=auto').replace('=', ' = ')}`"
        yield [name, f"{outcome.loss:.3f}", f"{100 * outcome.complete_rounds:.0f} %"]


def one_slow_link(results: Results) -> Table:
    yield ["settings", "three learners", "and a fourth on a link 5 times slower", "its tokens merged"]
    for name, method in (("`preset = pretrain`", NO_FLOOR), ("no preset", NO_PRESET)):
        run = Run(method, model_steps=SLOW_LINK)
        without, with_it = results.of(replace(run, learners=3), replace(run, last_link_slower=5.0))
        yield [name, f"{without.loss:.3f}", beside(with_it.loss, without.loss), f"{100 * with_it.merged:.0f} %"]


def other_tasks(results: Results) -> Table:
    yield ["task", "width", "learners", "learning rate", *SEED_COLUMNS]
    for name, learners in CONFIRMATIONS.items():
        best = results.at_best_lr(Run(DATA_PARALLEL, name, learners))
        task = [TASKS[name].description, str(TASKS[name].width), str(learners), f"{best.lr:g}"]
        yield [*task, *over_seeds(results, replace(best, method=NO_FLOOR))]


def by_wire(results: Results) -> Table:
    yield ["task", "`bf16`", "`int4`, the preset's", "`int2`"]
    main = {"main task": [Run(NO_FLOOR)], "main task, 48 steps for the model": [Run(NO_FLOOR, model_steps=48.0)]}
    best = {name: results.at_best_lr(Run(DATA_PARALLEL, name, learners)) for name, learners in CONFIRMATIONS.items()}
    others = {TASKS[name].description: [replace(run, seed=seed) for seed in SEEDS] for name, run in best.items()}
    for name, runs in (main | others).items():
        methods = [on_wire("bf16"), NO_FLOOR, *([on_wire("int2")] if name in main else [])]
        baseline, *rest = (statistics.mean(results.losses(*(replace(r, method=m) for r in runs))) for m in methods)
        yield [name, f"{baseline:.3f}", *(beside(loss, baseline) for loss in rest), *[""] * (2 - len(rest))]


def on_wire(codec: str) -> str:
    return f"{NO_FLOOR} wire_dtype={codec} downlink_dtype={codec}"


TABLES: dict[str, Callable[[Results], Table]] = {
    table.__name__: table
    for table in (
        language_models,
        by_floor,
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
