"""The demo's report: JSON with the keys every report of the package has, and the text for the screen."""

from __future__ import annotations

import math
import statistics
from dataclasses import asdict
from typing import Any

from diloco._base.display.units import ledger_shares
from diloco._base.errors import counted
from diloco._lab.demo.checks import (
    DemoCheck,
    above_data_parallel,
    blocked_share,
    longest_call,
    longest_gap,
    peers_ratio,
    peers_steps,
)
from diloco._lab.demo.plan import LEARNING_RATE, PRESET
from diloco._lab.demo.record import DemoRecord, Paired
from diloco._tools.report import common, finite

SCHEMA = "diloco.demo.2"


def build(record: DemoRecord, checks: list[DemoCheck], command: str) -> dict[str, Any]:
    """Returns the whole report as JSON values."""
    kill = record.kill
    overhead, error = paired_overhead(record.paired)
    report = {
        **common(SCHEMA, command, record.seed),
        "ok": all(check.ok for check in checks),
        "checks": {c.name: {"ok": c.ok, "value": c.value, "limit": c.limit, "text": c.text} for c in checks},
        "loss": asdict(record.losses),
        "preset": PRESET,
        "learning_rate": LEARNING_RATE,
        "tokens": record.tokens(),
        "data_parallel": {
            "steps": record.data_parallel_steps,
            "tokens": record.data_parallel_tokens,
            "relative_gap": above_data_parallel(record),
        },
        "steps": record.steps,
        "rounds": len(record.rounds),
        "kills": 0 if kill is None else 1,
        "ledger": record.audit.get("ledger", {}),
        "merged_fraction": {
            name: one["merged_fraction"] for name, one in sorted(record.audit.get("learners", {}).items())
        },
        "blocked_fraction": blocked_share(record.processes),
        "paired": {"overhead": overhead, "standard_error": error, "pairs": len(record.paired.bare_s)},
        "kill": kill_values(record),
        "fragment_versions": [f["version"] for f in record.status.get("fragments", ())],
        "bytes_on_wire": record.status.get("bytes", {}),
        "learners": [learner_values(record, name) for name in record.learners()],
        "trained_s": record.trained_s,
        "wall_s": record.wall_s,
    }
    values: dict[str, Any] = finite(report)
    return values


def paired_overhead(paired: Paired) -> tuple[float, float]:
    """Returns the trimmed mean difference of paired steps and its standard error, as shares of a bare step."""
    differences = sorted(w - b for w, b in zip(paired.wrapped_s, paired.bare_s, strict=True))
    if len(differences) < 10:
        return math.nan, math.nan
    bare = statistics.median(paired.bare_s)
    cut = len(differences) // 5
    kept = differences[cut : len(differences) - cut]
    # Standard error of a trimmed mean: from the winsorised spread (Tukey and McLaughlin 1963).
    winsorised = [kept[0]] * cut + kept + [kept[-1]] * cut
    error = statistics.stdev(winsorised) / (len(kept) / len(differences)) / math.sqrt(len(differences))
    return statistics.fmean(kept) / bare, error / bare


def kill_values(record: DemoRecord) -> dict[str, Any] | None:
    kill = record.kill
    if kill is None:
        return None
    before, during = (peers_steps(record, kill, during) for during in (False, True))
    return {
        **{key: value for key, value in asdict(kill).items() if key != "back_incarnation"},
        "peers_longest_call_ratio": peers_ratio(record),
        "peers_longest_call_before_s": longest_call(before),
        "peers_longest_call_during_s": longest_call(during),
        "peers_longest_gap_before_s": longest_gap(before),
        "peers_longest_gap_during_s": longest_gap(during),
    }


def learner_values(record: DemoRecord, name: str) -> dict[str, Any]:
    processes = record.processes_of(name)
    return {
        "learner": name,
        "slowdown": processes[0].slowdown,
        "steps": sum(len(process.steps) for process in processes),
        "tokens": sum(process.steps[-1].tokens for process in processes if process.steps),
        "rounds": sum(any(m.learner == name for m in r.members) for r in record.rounds),
        "blocked_fraction": blocked_share(processes),
        "lives": len(processes),
    }


def screen(report: dict[str, Any]) -> str:
    """Formats the report for a terminal."""
    ledger, paired = report["ledger"], report["paired"]
    lines = [
        "",
        *loss_table(report),
        "",
        f"{report['rounds']} rounds in {report['trained_s']:.0f} s; whole demo {report['wall_s']:.0f} s",
        "",
        "learner    speed   steps    tokens  rounds  merged  in DiLoCo",
    ]
    for one in report["learners"]:
        speed = "full" if one["slowdown"] == 1 else f"1/{one['slowdown']:g}"
        merged = report["merged_fraction"].get(one["learner"], 0.0)
        blocked = one["blocked_fraction"] or 0.0
        lines.append(
            f"{one['learner']:<10} {speed:>5} {one['steps']:>7} {one['tokens']:>9} {one['rounds']:>7} {merged:>7.1%}"
            f" {blocked:>10.3%}" + (f"  ({counted(one['lives'] - 1, 'restart')})" if one["lives"] > 1 else "")
        )
    if ledger:
        lines += ["", f"tokens: {ledger_shares(ledger)}"]
    if paired["overhead"] is not None:
        lines += [
            "",
            f"measured, not checked: a step with DiLoCo takes {paired['overhead']:+.2%}"
            f" ± {paired['standard_error']:.2%} longer than one with the bare optimizer ({paired['pairs']} pairs)",
        ]
    lines.append("")
    for name, check in report["checks"].items():
        lines.append(f"{'ok  ' if check['ok'] else 'FAIL'} {name}: {check['text']}")
    return "\n".join(lines)


def loss_table(report: dict[str, Any]) -> list[str]:
    loss, alone = report["loss"], report["loss"]["alone_curve"]
    rows = [
        ("initial weights", 0, loss["start"]),
        (f"DiLoCo, preset {report['preset']}", report["tokens"], loss["end"]),
        ("data-parallel", report["data_parallel"]["tokens"], loss["data_parallel"]),
        ("one learner alone", alone[-1]["tokens"] if alone else 0, loss["alone"]),
    ]
    lines = [f"{name:<24} {tokens:>9} {number(value):>14}" for name, tokens, value in rows]
    return [f"{'training':<24} {'tokens':>9} {'held-out loss':>14}", *lines]


def number(value: float | None) -> str:
    return "-" if value is None else f"{value:.3f}"
