"""`diloco simulate run`: a cluster of the user's own."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

from diloco._base.display.command import exits
from diloco._lab.simulate.bandwidth import GRID, METHODS, needed, utilisations
from diloco._lab.simulate.config import FIELDS, read, with_defaults
from diloco._lab.simulate.core import Spec, goodput, percents, run_all
from diloco._lab.simulate.goodput import seed_of
from diloco._lab.simulate.trace import analyse_trace, trace_text
from diloco._tools.forecast.prediction import Prediction
from diloco._tools.forecast.simulated import ENDLESS
from diloco._tools.forecast.workload import MergeCost, Site, Workload
from diloco._tools.report import (
    check_outputs,
    finite,
    publish,
    save_picture,
)

SCHEMA = "diloco.simulate.run.1"
Config = dict[str, dict[str, Any]]
MOST_FORECAST = 16  # So many learners stand for more, on their share of the first one's link.
OTHERS_BITS = 16  # with which the methods that wait for the network send
SHORT_HOURS = 0.5  # of a simulation that looks for K
MOST_LEARNERS = 256
IMPROVED = 2.0
IMPROVEMENTS = (  # name of the change, field, factor
    ("chips that fail half as often", "mtbi_chip_s", IMPROVED),
    ("downscale_s halved", "downscale_s", 1 / IMPROVED),
    ("upscale_s halved", "upscale_s", 1 / IMPROVED),
    ("repair_s halved", "repair_s", 1 / IMPROVED),
    ("slices half as large", "slice_chips", 1 / IMPROVED),
)


def failures_of(config: Config, learners: int, **more: Any) -> Spec:
    fleet = config["fleet"]
    names = ("mtbi_chip_s", "downscale_s", "upscale_s", "restart_s", "repair_s", "repair")
    chips = fleet["chips"] / learners
    return {
        "chips": chips,
        "slice_chips": min(fleet["chips_per_slice"], chips),
        **{name: fleet[name] for name in names},
        **more,
    }


def closed(failures: Spec, hours: float) -> Spec:
    return goodput(failures, 3600.0 * hours)


def forecast_of(config: Config) -> Prediction:
    """Forecasts the run without failures, as `diloco doctor` does. The merge is taken to keep up."""
    model, run, network = config["model"], config["run"], config["network"]
    names = ("sync_every", "num_fragments", "overlap_steps", "grace")
    settings = {name: str(run[name]) for name in names if run[name] != FIELDS["run"][name].default}
    if (bits := run["wire_bits"]) != FIELDS["run"]["wire_bits"].default:
        wide = next((codec for least, codec in ((16, "f32"), (8, "bf16"), (4, "int8")) if bits > least), "")
        settings |= {"wire_dtype": wide} if wide else {"wire_bits": str(bits)}
    count, elements = min(run["learners"], MOST_FORECAST), math.ceil(model["parameters"] / run["num_fragments"])
    rate = network["gbit_per_s"] * 1e9 / 8
    of_first = (network["first_gbit_per_s"] * 1e9 / 8 or rate) * max(1, count - 1) / max(1, run["learners"] - 1)
    sites = [Site(of_first, of_first, shards=min(network["shards"], run["num_fragments"]))]
    sites += [Site(rate, rate, network["delay_s"])] * (count - 1)
    loads = [(elements, 0, 1.0)] * run["num_fragments"]
    return Prediction(Workload(loads, MergeCost(0, 0, 0), model["step_s"], ENDLESS, settings, reacts_late=True), sites)


def spec_of(config: Config, learners: int, quorum: int, seed: int, hours: float) -> Spec:
    """Describes the failures. The links are left out, and the forecast's interval stands for them."""
    interval = max(config["run"]["overlap_steps"] + 1, round(forecast_of(config).run.steps))
    run, chips = config["run"] | {"sync_every": interval}, config["fleet"]["chips"]
    names = ("sync_every", "num_fragments", "overlap_steps", "grace")
    return {
        "settings": {name: str(run[name]) for name in names} | {"min_quorum": str(quorum)},
        "learners": [
            {
                "step_s": config["model"]["step_s"],
                "jitter": config["fleet"]["step_jitter"],
                "failures": failures_of(config, learners),
                "seed": seed_of(seed, chips, learners, i),
            }
            for i in range(learners)
        ],
        "horizon_s": 3600.0 * hours,
        "seed": seed,
        "delay_s": config["network"]["delay_s"],
    }


def rates(config: Config) -> dict[str, float]:
    """Returns the Gbit/s that an island uses and has."""
    model, used = config["model"], forecast_of(config).needs(-1)
    job = {name: model[name] for name in ("layers", "parameters", "step_s")} | METHODS["data-parallel"]
    return {
        "up_sustained": 8 * used.up_bytes_per_s / 1e9,
        "down_sustained": 8 * used.down_bytes_per_s / 1e9,
        "data_parallel_95": needed(job, (0.95,))[0],
        "there_is": config["network"]["gbit_per_s"],
    }


def curves(config: Config) -> dict[str, Any]:
    """Returns the compute utilisation by bandwidth of other methods, whose learners wait for the network."""
    model, run = config["model"], config["run"]
    base = {"layers": model["layers"], "parameters": model["parameters"], "step_s": model["step_s"]}
    each = {
        "data-parallel": METHODS["data-parallel"],
        "DiLoCo": {"exchange": "diloco", "bits": OTHERS_BITS, "sync_every": run["sync_every"]},
        "Streaming": {
            "exchange": "streaming",
            "bits": OTHERS_BITS,
            "sync_every": run["sync_every"],
            "overlap_steps": run["overlap_steps"],
            "fragment_layers": min(3, model["layers"]),
        },
    }
    points = [*GRID, config["network"]["gbit_per_s"]]
    out = {}
    for name, method in each.items():
        percent = [100.0 * u for u in utilisations({**base, **method}, points)]
        out[name] = {"gbit_per_s": GRID, "percent": percent[:-1], "here": percent[-1]}
    return out


def by_learners(config: Config) -> list[dict[str, float]]:
    """Evaluates the closed form for M = 1, 2, 4, ... as far as there are slices for it."""
    rows = []
    m = 1
    while m <= MOST_LEARNERS and m * config["fleet"]["chips_per_slice"] <= config["fleet"]["chips"]:
        found = closed(failures_of(config, m), config["simulate"]["hours"])
        uptime = 100.0 * (1.0 - (1.0 - found["closed_form_training"]) ** m)
        rows.append({"learners": m, "goodput": 100.0 * found["closed_form"], "uptime": uptime})
        m *= 2
    return rows


def cheapest(config: Config, rows: list[dict[str, float]], seed: int, workers: int) -> dict[str, Any]:
    """Finds the fewest learners that reach the goal, and the largest quorum whose outer progress still does."""
    goal = config["goal"]["goodput"]
    enough = [row for row in rows if row["goodput"] >= goal]
    if not enough:
        best = max(rows, key=lambda row: row["goodput"])
        return {"goodput": goal, "reached": False, "best_learners": best["learners"], "best_goodput": best["goodput"]}
    learners = int(enough[0]["learners"])
    candidates = sorted({k for k in (1, 2, 4, 8, 16, 32, 64, 128, 256, learners - 1, learners) if 1 <= k <= learners})
    low, high = 0, len(candidates) - 1  # K = 1 is always left
    while low < high:
        middle = (low + high + 1) // 2
        result = run_all([spec_of(config, learners, candidates[middle], seed, SHORT_HOURS)], workers)[0]
        low, high = (middle, high) if 100.0 * result["outer_progress"] >= goal else (low, middle - 1)
    return {
        "goodput": goal,
        "reached": True,
        "learners": learners,
        "min_quorum": candidates[low],
        "closed_form": enough[0]["goodput"],
    }


def sensitivity(config: Config) -> list[dict[str, Any]]:
    """Lists the points of goodput (closed form) that each improvement brings, the most helpful first."""
    learners, hours = config["run"]["learners"], config["simulate"]["hours"]
    base = failures_of(config, learners)
    now = closed(base, hours)["closed_form"]
    gains = []
    for change, field, factor in IMPROVEMENTS:
        improved = {**base, field: max(1.0, base[field] * factor) if field == "slice_chips" else base[field] * factor}
        gains.append({"change": change, "gain": 100.0 * (closed(improved, hours)["closed_form"] - now)})
    if 2 * learners <= MOST_LEARNERS and config["fleet"]["chips"] >= 2 * learners * config["fleet"]["chips_per_slice"]:
        twice = closed(failures_of(config, 2 * learners), hours)["closed_form"]
        gains.append({"change": f"twice as many learners, {2 * learners}", "gain": 100.0 * (twice - now)})
    return sorted(gains, key=lambda row: -row["gain"])


def analyse(config: Config, seed: int, workers: int) -> dict[str, Any]:
    run, model, hours = config["run"], config["model"], config["simulate"]["hours"]
    learners = run["learners"]
    result = run_all([spec_of(config, learners, run["min_quorum"], seed, hours)], workers)[0]
    forecast = forecast_of(config).run
    tokens = model["tokens_per_step"] * 86400.0 / model["step_s"]
    rows = by_learners(config)
    parallel = {}
    for system in ("elastic", "non_elastic"):
        failures = failures_of(config, 1, elastic=system == "elastic")
        parallel[system] = 100.0 * goodput(failures, 3600.0 * hours, seed)["goodput"]
    found = curves(config)
    here = found["data-parallel"]["here"] / 100.0 if learners > 1 else 1.0
    return {
        "learners": learners,
        "min_quorum": run["min_quorum"],
        "closed_form": 100.0 * closed(failures_of(config, learners), hours)["closed_form"],
        **percents(result, "goodput", "merged_goodput", "uptime", "outer_progress"),
        "members": result["members"],
        "effective_sync_every": forecast.steps,
        "keeps_up": forecast.is_on_schedule,
        "interval": forecast.text(),
        "failures": result["failures"],
        "core_events": result["core_events"],
        "hours": hours,
        "gbit_per_s": rates(config),
        "tokens_per_day": tokens * result["goodput"],
        "data_parallel": {
            name: {"goodput": percent, "tokens_per_day": tokens * here * percent / 100.0}
            for name, percent in parallel.items()
        },
        "goal": cheapest(config, rows, seed, workers),
        "by_learners": rows,
        "sensitivity": sensitivity(config),
        "utilisation": found,
        "config": config,
    }


def text(report: dict[str, Any]) -> str:
    rate, goal, parallel = report["gbit_per_s"], report["goal"], report["data_parallel"]
    lines = [
        f"M = {report['learners']}, K = {report['min_quorum']}, {report['hours']:g} h, {report['failures']} failures",
        f"goodput         {report['goodput']:.2f} % (closed form {report['closed_form']:.2f} %), "
        f"of which the core merged {report['merged_goodput']:.2f} %",
        f"uptime          {report['uptime']:.3f} %, outer progress {report['outer_progress']:.1f} %, "
        f"{report['members']:.1f} learners in a merge",
        f"tokens a day    {report['tokens_per_day']:.4g}; data-parallel {parallel['elastic']['tokens_per_day']:.4g} "
        f"elastic (goodput {parallel['elastic']['goodput']:.1f} %), "
        f"{parallel['non_elastic']['tokens_per_day']:.4g} not elastic",
        f"Gbit/s, island  {rate['up_sustained']:.3g} up and {rate['down_sustained']:.3g} down; there are "
        f"{rate['there_is']:g}; data-parallel at 95 % needs {rate['data_parallel_95']:.4g}",
        f"interval        {report['interval']}",
    ]
    if goal["reached"]:
        lines.append(
            f"goal {goal['goodput']:g} %      cheapest: M = {goal['learners']}, K = {goal['min_quorum']} "
            f"(closed form {goal['closed_form']:.2f} %)"
        )
    else:
        lines.append(
            f"goal {goal['goodput']:g} %      out of reach: M = {goal['best_learners']} gives "
            f"{goal['best_goodput']:.2f} %"
        )
    lines.append("what to improve first, in points of goodput:")
    lines += [f"  {row['gain']:+.2f}  {row['change']}" for row in report["sensitivity"]]
    return "\n".join(lines)


@exits("simulate", {ValueError: 2})
def run_own(
    config_file: Path | None, trace: Path | None, seed: int, json_file: str | None, picture: str | None, workers: int
) -> int:
    """Simulates the user's cluster or trace. Returns 0, or 2 for bad arguments."""
    if config_file is None and trace is None:
        raise ValueError("expected --config FILE.toml, --trace FILE, or both")
    check_outputs(json_file, picture)
    if trace and picture:
        raise ValueError("--picture goes with --config alone, not with --trace")
    given = read(config_file) if config_file else {}
    report = analyse_trace(trace, given, seed, workers) if trace else analyse(with_defaults(given), seed, workers)
    publish(trace_text(report) if trace else text(report), finite(report), json_file, SCHEMA, seed)
    if picture:
        from diloco._lab.simulate.picture import of_run

        config = report["config"]
        spec = spec_of(config, config["run"]["learners"], 1, seed, 1.0)
        save_picture(of_run(report, spec["learners"], 3600.0 * report["hours"]), picture)
    return 0
