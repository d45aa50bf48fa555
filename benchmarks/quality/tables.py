"""The tables of docs/results/quality.md. Each one asks for the runs that it shows."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator
from dataclasses import replace

from benchmarks.quality.results import Results
from benchmarks.quality.run import DATA_PARALLEL, Run
from benchmarks.quality.task import TASKS

PRETRAIN, NO_PRESET = "preset=pretrain", "preset=none"
LEARNERS = (1, 2, 4, 8)
MODEL_STEPS = (0.0, 10.8, 24.0, 48.0, 96.0)
SLOW_LINK = MODEL_STEPS[1]
CONFIRMATIONS = {"llama": 6, "experts": 3}  # learners
SEEDS = (0, 1, 2)

Table = Iterator[list[str]]  # the header, then the rows


def beside(loss: float, baseline: float) -> str:
    return f"{loss:.3f} ({100 * (loss / baseline - 1):+.1f} %)"


def by_learners(results: Results) -> Table:
    yield ["learners", "data-parallel", "`preset = pretrain`", "no preset"]
    for learners in LEARNERS:
        baseline, *ours = results.losses(*(Run(m, learners=learners) for m in (DATA_PARALLEL, PRETRAIN, NO_PRESET)))
        yield [str(learners), f"{baseline:.3f}", *(beside(loss, baseline) for loss in ours)]


def by_link(results: Results) -> Table:
    yield ["steps for the model", "`preset = pretrain`", "steps between syncs", "complete rounds", "no preset"]
    links = {f"{steps:g}" if steps else "0 (free link)": Run(PRETRAIN, model_steps=steps) for steps in MODEL_STEPS}
    links["24, unequal learners"] = Run(PRETRAIN, model_steps=24.0, step_times=(1.0, 1.1, 1.25, 1.5))
    for name, run in links.items():
        synchronous = replace(run, method=DATA_PARALLEL, model_steps=0.0)
        baseline, ours, plain = results.of(synchronous, run, replace(run, method=NO_PRESET))
        rounds = [f"{ours.steps_between_syncs:.0f}", f"{100 * ours.complete_rounds:.0f} %"]
        yield [name, beside(ours.loss, baseline.loss), *rounds, beside(plain.loss, baseline.loss)]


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
    yield ["task", "width", "learners", "learning rate", "data-parallel, seeds 0 to 2", "`preset = pretrain`", "mean"]
    for name, learners in CONFIRMATIONS.items():
        best = results.at_best_lr(Run(DATA_PARALLEL, name, learners))
        losses = results.losses(
            *(replace(best, method=m, seed=seed) for m in (DATA_PARALLEL, PRETRAIN) for seed in SEEDS)
        )
        baseline, ours = losses[: len(SEEDS)], losses[len(SEEDS) :]
        task = [TASKS[name].description, str(TASKS[name].width), str(learners), f"{best.lr:g}"]
        each = [", ".join(f"{loss:.3f}" for loss in some) for some in (baseline, ours)]
        yield [*task, *each, beside(statistics.mean(ours), statistics.mean(baseline))]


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


def by_inner_optimizer(results: Results) -> Table:
    yield ["inner optimizer", "learning rate", "data-parallel", "`preset = pretrain`", "no preset"]
    for name, muon in (("AdamW", False), ("Muon", True)):
        best = results.at_best_lr(Run(DATA_PARALLEL, muon=muon))
        baseline, *ours = results.losses(best, replace(best, method=PRETRAIN), replace(best, method=NO_PRESET))
        yield [name, f"{best.lr:g}", f"{baseline:.3f}", *(beside(loss, baseline) for loss in ours)]


TABLES: dict[str, Callable[[Results], Table]] = {
    table.__name__: table
    for table in (other_tasks, by_learners, by_link, one_slow_link, by_inner_optimizer, by_grace, by_wire)
}
