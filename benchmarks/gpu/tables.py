"""Rewrites the tables of docs/results/gpu.md: python -m benchmarks.gpu.tables [RESULTS.json]

A file that you name replaces docs/results/gpu.json, which is the default.
"""

from __future__ import annotations

import json
import math
import shutil
import sys
from collections.abc import Iterator

import numpy as np

from benchmarks.gpu.bench import Result
from benchmarks.gpu.faults import KINDS
from benchmarks.gpu.quality import best_of
from benchmarks.gpu.sizes import REAL, TINY, Sizes
from benchmarks.pages import RESULTS, Table, filled

Results = dict[str, Result]
Rows = Iterator[tuple[object, ...]]
NEVER = "**never run**"
OPTIMIZERS = {"adamw": "AdamW", "muon": "Muon"}
CASES = {"unlimited": "unlimited links", "slow": "slow links", "gpu-merge": "merge on the GPU"}


def verdict(figure: str, is_met: bool) -> str:
    return figure if is_met else f"{figure}, **missed**"


def equal_steps(loss: float, alone: list[Result]) -> tuple[str, float]:
    """Returns the steps in which the script alone ends at this loss, after a sign if that is only a bound.

    Between two runs, the loss is taken to be linear in the logarithm of the steps.
    """
    runs = sorted(alone, key=lambda run: run["loss"])
    losses, logarithms = [run["loss"] for run in runs], [math.log(run["steps"]) for run in runs]
    sign = "≥ " if loss < losses[0] else "≤ " if loss > losses[-1] else ""
    return sign, math.exp(np.interp(loss, losses, logarithms))


def lengths_alone(results: Results, sizes: Sizes, optimizer: str) -> dict[int, Result | None]:
    lengths = (sizes.llama.steps // divisor for divisor in (4, 2, 1))
    return {steps: best_of(results, f"{optimizer}/alone/{steps}") for steps in lengths}


def speed_ups(results: Results, sizes: Sizes, optimizer: str, run: Result) -> tuple[str, float, float]:
    """Returns a bound's sign, and the speed-up by samples and by time."""
    alone = [one for one in lengths_alone(results, sizes, optimizer).values() if one]
    sign, steps = equal_steps(run["loss"], alone)
    if "training_s" not in run:  # DDP never waits.
        return sign, steps / run["steps"], steps / run["steps"]
    return sign, steps * run["learners"] / run["steps"], steps * run["step_s"] / run["training_s"]


def rates_tried(results: Results, prefix: str, best: Result) -> str:
    rates = sorted(run["lr"] for name, run in results.items() if name.startswith(f"{prefix}/"))
    return ", ".join(f"**{lr:g}**" if lr == best["lr"] else f"{lr:g}" for lr in rates)


def quality(results: Results, sizes: Sizes) -> Rows:
    yield "run", "learning rates", "held-out loss", "speed-up by samples", "by time", "steps between syncs"
    for optimizer, title in OPTIMIZERS.items():
        rows = {
            f"alone, {steps:,} steps": (f"alone/{steps}", best)
            for steps, best in lengths_alone(results, sizes, optimizer).items()
        }
        rows[f"DDP on {sizes.learners}"] = "ddp", best_of(results, f"{optimizer}/ddp")
        for case, text in CASES.items():
            if case != "gpu-merge" or optimizer == "adamw":
                rows[f"{sizes.learners} learners, {text}"] = case, results.get(f"{optimizer}/{case}")
        for text, (case, run) in rows.items():
            if run is None:
                yield f"{title}, {text}", NEVER, "", "", "", ""
                continue
            sign, *figures = speed_ups(results, sizes, optimizer, run)
            gains = ["" if case.startswith("alone") else f"{sign}{figure:.1f}" for figure in figures]
            rates = rates_tried(results, f"{optimizer}/{case}", run) or f"{run['lr']:g}"
            yield (
                f"{title}, {text}",
                rates,
                f"{run['loss']:.3f}",
                *gains,
                f"{run['interval']:g}" if case in CASES else "",
            )


def returns(run: Result, fault: str) -> tuple[str, str, bool]:
    """Returns the time of the slower island, what Adam has forgotten, and whether both meet the goal."""
    if not (islands := run.get(fault)) or None in islands:
        return "not back", "", False
    seconds = max(island["back_s"] for island in islands)
    lost = max(island["adam_steps_before"] - island["adam_steps_after"] for island in islands)
    kept = all(island["adam_steps_after"] for island in islands)
    return f"{seconds:.0f} s", f"{max(0, lost)}" if kept else "all", kept and seconds <= 60


def islands(results: Results, _: Sizes) -> Rows:
    yield (
        "island",
        "back after an error",
        "lost steps of Adam",
        "back after a stop",
        "lost steps",
        "loss",
        "without a fault",
    )
    for kind in KINDS:
        run, calm = results.get(f"islands/{kind}/faults"), results.get(f"islands/{kind}/calm")
        cells = [*returns(run, "after_error")[:2], *returns(run, "after_stop")[:2]] if run else [NEVER, "", "", ""]
        yield f"`{kind}`", *cells, *(f"{one['loss']:.3f}" if one and "loss" in one else "" for one in (run, calm))


def overhead(results: Results, sizes: Sizes) -> Rows:
    yield "model", "run", "mean step", "median step", "start", "save"
    for size in sizes.trainers:
        for how in ("alone", "launched"):
            if run := results.get(f"overhead/{size}/{how}"):
                steps = (f"{1e3 * run[key]:.1f} ms" for key in ("step_s", "median_step_s"))
                yield size, how, *steps, f"{run['start_s']:.1f} s", f"{run['save_s']:.1f} s"
            else:
                yield size, how, NEVER, "", "", ""


def merge(results: Results, _: Sizes) -> Rows:
    yield "merge on", "time", "of which copies to the GPU", "kernels", "copies back"
    for device in ("gpu", "cpu"):
        run = results.get(f"merge/{device}", {})
        times = [
            f"{run[key]:.2f} s" if key in run else "" for key in ("seconds", "upload_s", "kernels_s", "download_s")
        ]
        yield device.upper(), times[0] or NEVER, *times[1:]


def shares_of_copy(kernels: Result) -> dict[str, float]:
    rate = kernels["copy_bytes_per_s"]
    return {name: row["bytes"] / row["seconds"] / rate for name, row in kernels["operators"].items()}


def kernels(results: Results, _: Sizes) -> Rows:
    yield "operator", "GB/s", "share of the copy's bandwidth", "times as fast as eager torch"
    if not (run := results.get("kernels")):
        yield NEVER, "", "", ""
        return
    yield "a copy", f"{run['copy_bytes_per_s'] / 1e9:,.0f}", "", ""
    for name, share in shares_of_copy(run).items():
        row = run["operators"][name]
        rate, gain = row["bytes"] / row["seconds"] / 1e9, row["eager_s"] / row["seconds"]
        yield name, f"{rate:,.0f}", f"{100 * share:.0f} %", f"{gain:.1f}"


def goals(results: Results, sizes: Sizes) -> Rows:
    def speed_up(case: str, least: float) -> str:
        if not (run := results.get(f"adamw/{case}")):
            return NEVER
        sign, _, by_time = speed_ups(results, sizes, "adamw", run)
        return verdict(f"{sign}{by_time:.1f}", by_time >= least and sign != "≤ ")

    def change(run: Result | None, baseline: Result | None, key: str, least: float, most: float) -> str:
        if not (run and baseline):
            return NEVER
        percent = 100 * (run[key] / baseline[key] - 1)
        return verdict(f"{percent:+.1f} %", least <= percent <= most)

    def islands_back() -> str:
        runs = [run for kind in KINDS if (run := results.get(f"islands/{kind}/faults"))]
        met = [returns(run, fault)[2] for run in runs for fault in ("after_error", "after_stop")]
        return verdict(f"{sum(met)} of {2 * len(KINDS)} cases", sum(met) == 2 * len(KINDS)) if runs else NEVER

    def pair(size: str) -> tuple[Result | None, Result | None]:
        return results.get(f"overhead/{size}/launched"), results.get(f"overhead/{size}/alone")

    def start_and_save(launched: Result | None, alone: Result | None) -> str:
        if not (launched and alone):
            return NEVER
        added = sum(launched[key] - alone[key] for key in ("start_s", "save_s"))
        return verdict(f"{added:.0f} s", added <= 30)

    def merge_time(run: Result | None) -> str:
        return verdict(f"{run['seconds']:.2f} s", run["seconds"] <= 0.5) if run else NEVER

    def fast_kernels(run: Result | None) -> str:
        met = [share >= 0.8 for share in shares_of_copy(run).values()] if run else []
        return verdict(f"{sum(met)} of {len(met)}", all(met)) if run else NEVER

    yield "measurement", "goal", "result"
    yield "Speed-up by time on unlimited links", "≥ 7", speed_up("unlimited", 7)
    yield "Speed-up by time on slow links", "≥ 6", speed_up("slow", 6)
    yield "Islands are back with the optimizer's state", "within 60 s", islands_back()
    for size in sizes.trainers:
        yield f"A learner's step at {size}", "≤ +1 %", change(*pair(size), "step_s", -math.inf, 1)
    largest = [*sizes.trainers][-1]
    yield f"What the start and the save add at {largest}", "≤ 30 s", start_and_save(*pair(largest))
    merges = results.get("adamw/gpu-merge"), results.get("adamw/unlimited")
    yield "Loss with the merge on the GPU, against the CPU", "± 0.3 %", change(*merges, "loss", -0.3, 0.3)
    yield "One sync's merge at 1 B", "≤ 0.5 s", merge_time(results.get("merge/gpu"))
    yield "Operators with 80 % of the copy's bandwidth", "all", fast_kernels(results.get("kernels"))
    muons = results.get("muon/unlimited"), best_of(results, "muon/ddp")
    yield "Loss with Muon, against DDP", "≤ 0 %", change(*muons, "loss", -math.inf, 0)


def tables_of(results: Results) -> dict[str, Table]:
    sizes = REAL if results["sizes"]["name"] == REAL.name else TINY
    machines = sorted({run["machine"] for run in results.values() if "machine" in run})
    tables: dict[str, Table] = {"machine": [["measured on"], *([machine] for machine in machines or ["none yet"])]}
    for table in (goals, quality, islands, overhead, merge, kernels):
        tables[table.__name__] = list(table(results, sizes))
    return tables


def main() -> None:
    stored, page = RESULTS / "gpu.json", RESULTS / "gpu.md"
    if sys.argv[1:]:
        shutil.copyfile(sys.argv[1], stored)
    page.write_text(filled(page.read_text(), tables_of(json.loads(stored.read_text()))))


if __name__ == "__main__":
    main()
