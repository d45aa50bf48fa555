"""The tables of the speed-up at equal loss. Each one asks for the runs that it shows."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from benchmarks.quality.launched import LaunchedRun
from benchmarks.quality.results import Results
from benchmarks.quality.run import DATA_PARALLEL, Outcome
from benchmarks.quality.script_run import ScriptRun
from benchmarks.quality.scripts import HELD_OUT, PANEL, SHORT, WITH_MUON
from benchmarks.quality.speed_up import LEAST_SHARE, MOST_SHARE, equal_share
from benchmarks.quality.varied_scripts import VARIED

Table = Iterator[list[str]]  # the header, then the rows

AUTO = "preset=auto"
LEARNERS, TUNED_RANKS = (2, 8, 16), (8, 16)
CONDITIONS = {
    "bf16": [ScriptRun(AUTO, script, 8, weights="bfloat16") for script in ("short-lora", "short-full")],
    "unequal speeds": [ScriptRun(AUTO, script, 8, slowest=2.0) for script in ("bert", "lstm", "convnet")],
    "a late site": [ScriptRun(AUTO, script, 8, late=0.25) for script in ("bert", "lstm", "convnet")],
}


@dataclass(frozen=True)
class SpeedUp:
    """A value that has met a cap is a bound, whose direction `bound` gives."""

    value: float
    bound: str = ""
    less_traffic: float = 1.0

    def __str__(self) -> str:
        traffic = "" if self.less_traffic == 1 else f" ({self.less_traffic:.0f}x)"
        return f"{self.bound} {self.value:.1f}{traffic}".strip()


def speed_up_of(results: Results, run: ScriptRun, recorded_in: Results | None = None) -> SpeedUp:
    """The script alone is always that of `results`."""
    return speed_up_at(results, (recorded_in or results).of(run)[0], run)


def speed_up_at(results: Results, outcome: Outcome, run: ScriptRun) -> SpeedUp:
    """Returns what that outcome is worth against the script of this run alone."""
    share = equal_share(outcome.loss, lambda share: results.losses(run.alone(share))[0])
    bound = {0.0: "≤", MOST_SHARE: "≥"}.get(share, "")
    return SpeedUp(run.learners * (share or LEAST_SHARE), bound, outcome.less_traffic)


def mean_of(speed_ups: Sequence[SpeedUp]) -> SpeedUp:
    """Returns the geometric means. A mean is a bound like its values, or a rough figure if they have both kinds."""
    value = math.exp(fmean(math.log(one.value) for one in speed_ups))
    traffic = math.exp(fmean(math.log(one.less_traffic) for one in speed_ups))
    bounds = {one.bound for one in speed_ups} - {""}
    return SpeedUp(value, "≈" if len(bounds) > 1 else "".join(bounds), traffic)


def named(script: str) -> str:
    return f"`{script}`" + (" (held out)" if script in HELD_OUT else "")


def at_root_rule(script: str, ranks: int) -> ScriptRun:
    return ScriptRun(DATA_PARALLEL, script, ranks, ddp_rate=math.sqrt(ranks))


def on_the_panel(method: str) -> list[ScriptRun]:
    return [ScriptRun(method, script, 8) for script in PANEL]


def speed_ups_of(results: Results, script: str) -> list[SpeedUp]:
    """Returns those of the learners, of DDP at the root rule, and of DDP at its best rate, in that order."""
    runs = [ScriptRun(AUTO, script, learners) for learners in LEARNERS]
    runs += [at_root_rule(script, ranks) for ranks in LEARNERS]
    results.of(*runs)  # They train side by side.
    runs += [results.at_best(at_root_rule(script, ranks), "ddp_rate") for ranks in TUNED_RANKS]
    return [speed_up_of(results, run) for run in runs]


def speed_up(results: Results) -> Table:
    yield [
        "script",
        *(f"{learners} learners" for learners in LEARNERS),
        *(f"DDP {ranks}, root rule" for ranks in LEARNERS),
        *(f"DDP {ranks}, best rate" for ranks in TUNED_RANKS),
    ]
    for group, scripts in {"the panel": PANEL, "the short scripts": SHORT}.items():
        rows = []
        for script in scripts:
            rows.append(speed_ups_of(results, script))
            yield [named(script), *map(str, rows[-1])]
        yield [f"**mean of {group}**", *(f"**{mean_of(column)}**" for column in zip(*rows, strict=True))]


def at_best_rates(results: Results) -> Table:
    yield ["script", "its best rate, over its own", "4 learners", "8 learners", "DDP 8, best rate"]
    for script in *PANEL, *WITH_MUON:
        rate = results.at_best(ScriptRun(DATA_PARALLEL, script), "rate").rate
        runs = [ScriptRun(AUTO, script, learners, rate=rate) for learners in (4, 8)]
        ddp = results.at_best(at_root_rule(script, 8), "ddp_rate")
        speed_ups = [speed_up_of(results, run) for run in runs] + [speed_up_at(results, *results.of(ddp), runs[-1])]
        yield [named(script), f"{rate:g}", *map(str, speed_ups)]


def varied_scripts(results: Results) -> Table:
    yield ["script", "what it trains", "its best learning rate", "2 learners", "8 learners"]
    rows = []
    for name, script in VARIED.items():
        rate = results.at_best(ScriptRun(DATA_PARALLEL, name), "rate").rate
        runs = [ScriptRun(AUTO, name, learners, rate=rate) for learners in (2, 8)]
        rows.append([replace(speed_up_of(results, run), less_traffic=1) for run in runs])
        pairs = zip(rows[-1], results.losses(*runs), strict=True)
        cells = ["**diverges**" if loss == math.inf else str(speed_up) for speed_up, loss in pairs]
        yield [named(name), script.description, f"{rate * script.lr:g}", *cells]
    yield ["**mean**", "", "", *(f"**{mean_of(column)}**" for column in zip(*rows, strict=True))]


def conditions(results: Results) -> Table:
    yield ["condition", "script", "speed-up", "without the condition", "loss", "loss alone"]
    results.of(*(run for runs in CONDITIONS.values() for run in runs))  # They train side by side.
    for name, runs in CONDITIONS.items():
        for run in runs:
            speed_ups = [str(speed_up_of(results, one)) for one in (run, ScriptRun(AUTO, run.script, run.learners))]
            yield [name, named(run.script), *speed_ups, *(f"{loss:.3f}" for loss in results.losses(run, run.alone()))]


def islands(results: Results) -> Table:
    yield ["script", "simulated", "single processes", "islands of two DDP ranks"]
    for script in "short-lora", "short-full":
        runs = ScriptRun(AUTO, script, 2), *(LaunchedRun(AUTO, script, 2, ranks=ranks) for ranks in (1, 2))
        yield [named(script), *(str(speed_up_of(results, run)) for run in runs)]


def scripts(results: Results) -> Table:
    yield ["script", "what it trains", "rate", "batch", "steps", "warm-up", "loss alone", "with half the steps"]
    for name, script in (PANEL | SHORT | WITH_MUON).items():
        run, rate = ScriptRun(DATA_PARALLEL, name), f"{script.lr:.0e}".replace("e-0", "e-")
        settings = rate, str(script.batch), f"{script.steps:,}", f"{100 * script.warm_up:.0f} %"
        losses = results.losses(run, run.alone(0.5))
        yield [named(name), script.description, *settings, *(f"{loss:.4f}" for loss in losses)]
