"""The tables of the panel on slow links. A link's speed is the steps that the trained weights need in bf16."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from benchmarks.quality.results import Results
from benchmarks.quality.run import TORCHFT
from benchmarks.quality.script_run import ScriptRun
from benchmarks.quality.script_tables import (
    AUTO,
    SpeedUp,
    Table,
    at_root_rule,
    mean_of,
    named,
    speed_up_at,
    speed_up_of,
)
from benchmarks.quality.scripts import PANEL, SHORT

LEARNERS, SEEDS = 8, (0, 1, 2)
LINKS = 0.0, 8.0, 24.0, 64.0, 160.0
WITH_SEEDS = 0.0, 24.0, 64.0  # The other links have one seed.
MBIT_OF_1B = 16_000  # A model of 1 B parameters in bf16
LONGER = "llama-hot", "lstm", "convnet", "denoiser"
TORCHFT_ROUNDS = 2, 5, 20

Measure = Callable[[Results, ScriptRun], SpeedUp]


def on(link: float, script: str) -> ScriptRun:
    return ScriptRun(AUTO, script, LEARNERS, model_steps=link)


def in_time(results: Results, run: ScriptRun) -> SpeedUp:
    """Counts the time from the start to the last merge."""
    (outcome,), found = results.of(run), speed_up_of(results, run)
    return SpeedUp(found.value / outcome.duration, found.bound)


def by_seed(results: Results, runs: Sequence[ScriptRun], measure: Measure) -> list[list[SpeedUp]]:
    """Returns the speed-ups of these runs for each of their seeds."""
    has_seeds = all(run == on(run.model_steps, run.script) and run.model_steps in WITH_SEEDS for run in runs)
    rows = [[replace(run, seed=seed) for run in runs] for seed in (SEEDS if has_seeds else SEEDS[:1])]
    results.of(*(run for row in rows for run in row))  # They train side by side.
    return [[replace(measure(results, run), less_traffic=1.0) for run in row] for row in rows]


def median(speed_ups: Sequence[SpeedUp]) -> SpeedUp:
    if any(math.isnan(one.value) for one in speed_ups):
        return SpeedUp(math.nan)
    return sorted(speed_ups, key=lambda one: one.value)[len(speed_ups) // 2]


def by_link(results: Results) -> Table:
    yield ["steps for the model", *map(named, PANEL), "mean"]
    changes: dict[str, Callable[[str], ScriptRun]] = {
        **{f"{link:g}": partial(on, link) for link in LINKS},
        "64, with headers": lambda script: replace(on(64.0, script), headers=True),
    }
    for name, run_of in changes.items():
        rows = by_seed(results, [run_of(script) for script in PANEL], speed_up_of)
        means = sorted((mean_of(row) for row in rows), key=lambda one: one.value)
        spread = f" ({means[0].value:.1f} to {means[-1].value:.1f})" if len(means) > 1 else ""
        yield [name, *(str(median(column)) for column in zip(*rows, strict=True)), f"**{median(means)}**{spread}"]


def longer_runs(results: Results) -> Table:
    yield ["steps for the model", *map(named, LONGER), "mean"]
    for name, down, up in ("0", 0.0, 0.0), ("64", 64.0, 0.0), ("260 up and 60 down", 60.0, 260.0):
        (row,) = by_seed(results, [replace(on(down, one), up_steps=up, length=3.0) for one in LONGER], speed_up_of)
        yield [name, *map(str, row), f"**{mean_of(row)}**"]


def over_best_rate(results: Results, run: ScriptRun) -> SpeedUp:
    """The learners keep the script's own rate, and the script alone gets its best one."""
    (outcome,), best = results.of(run), results.at_best(run.alone(), "rate")
    found = speed_up_at(results, outcome, replace(run, rate=best.rate))
    return SpeedUp(found.value / outcome.duration, found.bound)


def of_ddp(results: Results, script: str, link: float) -> SpeedUp:
    """DDP has its best rate, and sends bf16 both ways at once while it computes."""
    found = speed_up_of(results, results.at_best(at_root_rule(script, LEARNERS), "ddp_rate"))
    return SpeedUp(found.value / max(1.0, link), found.bound)


def of_torchft(results: Results, script: str, link: float) -> SpeedUp:
    """torchft has its best rate and interval. It sends f32 both ways at once, and computes meanwhile at no loss."""
    steps, found = PANEL[script].steps / LEARNERS, []
    for rounds in TORCHFT_ROUNDS:
        best = results.at_best(ScriptRun(f"{TORCHFT} rounds={rounds}", script, LEARNERS), "ddp_rate")
        one, sync_steps = speed_up_of(results, best), 2 * link
        duration = max(steps + sync_steps, steps / rounds + rounds * sync_steps) / steps
        found.append(SpeedUp(one.value / duration, one.bound))
    return max(found, key=lambda one: math.inf if math.isnan(one.value) else one.value)


def times_on(results: Results, link: float) -> dict[str, SpeedUp]:
    """Returns the panel's means in time, by contestant."""
    runs = [on(link, script) for script in PANEL]
    return {
        "diloco": median([mean_of(row) for row in by_seed(results, runs, in_time)]),
        "diloco, against the script's best learning rate": mean_of([over_best_rate(results, run) for run in runs]),
        "torchft, tuned": mean_of([of_torchft(results, script, link) for script in PANEL]),
        "DDP, tuned": mean_of([of_ddp(results, script, link) for script in PANEL]),
    }


def against_rivals(results: Results) -> Table:
    rows = {link: times_on(results, link) for link in LINKS}
    yield ["steps for the model", "Mbit/s for 1 B at 1 s a step", *rows[0.0]]
    for link, row in rows.items():
        yield [f"{link:g}", f"{MBIT_OF_1B / link:,.0f}" if link else "unlimited", *map(str, row.values())]


def for_forecasts(results: Results) -> tuple[dict[str, tuple[float, ...]], dict[str, tuple[float, ...]]]:
    """Returns the two tables of diloco/_tools/forecast/study.py, which a test compares with these."""
    by_learners = {
        script: tuple(round(speed_up_of(results, ScriptRun(AUTO, script, count)).value, 1) for count in (2, 8, 16))
        for script in (*PANEL, *SHORT)
    }
    by_link = {
        script: tuple(
            round(median([one for (one,) in by_seed(results, [on(link, script)], speed_up_of)]).value, 1)
            for link in LINKS
        )
        for script in PANEL
    }
    return by_learners, by_link
