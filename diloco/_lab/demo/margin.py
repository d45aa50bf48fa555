"""Margin of `better_than_alone` and its spread over several seeds: the numbers in the documentation."""

from __future__ import annotations

import statistics
from dataclasses import replace
from pathlib import Path
from typing import Any

from diloco._lab.demo import report
from diloco._lab.demo.experiment import run_experiment
from diloco._lab.demo.plan import DemoOptions
from diloco._tools.report import common, finite, write_json

LEAST_RATIO = 3.0


def measure_margin(options: DemoOptions, folder: Path) -> int:
    """Reports the margin over one learner alone, from one run for each seed. Returns 1 if its ratio is too small."""
    results = []
    for seed in range(options.seed, options.seed + options.margin_seeds):
        place = folder / f"seed-{seed}"
        place.mkdir(parents=True, exist_ok=True)
        record = run_experiment(replace(options, seed=seed), place, all_baselines=False)
        losses = record.losses
        results.append({"seed": seed, "end": losses.end, "alone": losses.alone, "margin": losses.alone - losses.end})
        print(f"seed {seed}: global {losses.end:.4f}, alone {losses.alone:.4f}, margin {losses.alone - losses.end:.4f}")
    values = summary(results)
    print(
        f"margin {values['margin']:.4f}, spread {values['spread']:.4f} (standard deviation over {len(results)} seeds),"
        f" ratio {values['ratio']:.1f} (at least {LEAST_RATIO:g} wanted)"
    )
    if options.json:
        command = f"{options.command()} --margin-seeds {options.margin_seeds}"
        result = {**common(report.SCHEMA, command, options.seed), "steps": options.step_count(), **values}
        write_json(finite(result), options.json, indent=1)
    return 0 if values["ratio"] >= LEAST_RATIO else 1


def summary(results: list[dict[str, Any]]) -> dict[str, Any]:
    """Returns the mean margin, its standard deviation over the seeds, and their ratio."""
    margins = [float(one["margin"]) for one in results]
    margin, spread = statistics.fmean(margins), statistics.stdev(margins)
    return {"seeds": results, "margin": margin, "spread": spread, "ratio": margin / spread if spread else float("inf")}
