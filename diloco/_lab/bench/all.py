"""`diloco bench all`: every benchmark, each in a process of its own, and their rows in one report."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from diloco._lab.bench.rows import Row


@dataclass(frozen=True)
class Part:
    """Describes a verb of `diloco bench`, with its rows and its seconds in a quick and in a full run."""

    verb: str
    rows: tuple[str, ...]
    seconds: tuple[float, float]


PARTS = (
    Part("memory", (), (5, 8)),
    Part(
        "launch",
        tuple(f"launch_{row}_{size}" for size in ("small", "large") for row in ("start", "step", "stop", "export")),
        (70, 300),
    ),
    Part(
        "pretrain",
        (
            *(f"pretrain_merge_{row}{size}" for size in ("", "_small") for row in ("torch", "rate", "threads")),
            *("pretrain_sync_steps", "pretrain_sync_cost"),
        ),
        (40, 150),
    ),
    Part(
        "merge",
        (
            "merge_rda_torch_1m_f32",
            "merge_rda_bf16",
            "merge_rda_arrived_bf16",
            "merge_rda_torch_1m_bf16",
            "merge_rda_torch_16k_bf16",
            "merge_rda_torch_one_bf16",
        ),
        (20, 45),
    ),
    Part("codec", ("codec_int4_feedback", "codec_int4_link", "codec_packed_link", "codec_packed_extra"), (6, 12)),
    Part("transport", ("transport_curve",), (5, 10)),
    Part(
        "exchange",
        tuple(f"exchange_int4_{row}{size}" for size in ("", "_small") for row in ("cores", "thread")),
        (12, 25),
    ),
    Part(
        "overhead",
        (
            "overhead_diff_bf16",
            *("overhead_blocked", "overhead_blocked_copy", "overhead_longest_block", "overhead_share"),
            *("overhead_kill_others", "overhead_rejoin", "overhead_share_launched"),
        ),
        (60, 120),
    ),
    Part(
        "fleet",
        ("fleet_rounds", "fleet_fairness", "fleet_tail", "fleet_cost", "fleet_memory", "virtual_cluster"),
        (45, 180),
    ),
)


@dataclass
class AllResults:
    """Holds the reports by verb, their rows, and a sentence about each thing that is missing."""

    reports: dict[str, dict[str, Any]] = field(default_factory=dict)
    rows: list[Row] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)


def measure(parts: Iterable[Part], quick: bool, say: Callable[[str], None]) -> AllResults:
    """Runs the parts in order. `say` hears what comes next and about how long the rest takes."""
    parts = list(parts)
    found = AllResults()
    for number, part in enumerate(parts):
        rest = sum(other.seconds[0 if quick else 1] for other in parts[number:])
        say(f"[{number + 1}/{len(parts)}] diloco bench {part.verb}, about {rest:.0f} s to go")
        begin = time.monotonic()
        report, problem = _run(part.verb, quick)
        if problem:
            found.problems.append(problem)
        else:
            say(f"[{number + 1}/{len(parts)}] {part.verb} took {time.monotonic() - begin:.0f} s")
        found.reports[part.verb] = report
        rows, problems = check(part, report)
        found.rows += rows
        found.problems += problems
    return found


def check(part: Part, report: dict[str, Any]) -> tuple[list[Row], list[str]]:
    """Returns the rows of a report, and what is wrong with them: a promised one is missing, or has no goal."""
    rows, problems = [], []
    for values in report.get("results", []):
        if not isinstance(values.get("goal"), (int, float)) or values.get("op") not in (">=", "<="):
            problems.append(f"{part.verb}: row '{values.get('name')}' has no goal")
            continue
        rows.append(Row.of(values))
    missing = [name for name in part.rows if name not in {row.name for row in rows}]
    problems += [f"{part.verb}: row '{name}' is missing" for name in missing]
    return rows, problems


def _run(verb: str, quick: bool) -> tuple[dict[str, Any], str]:
    """Runs one benchmark, and returns its report, or else why there is none."""
    with tempfile.TemporaryDirectory(prefix="diloco-bench-") as folder:
        file = Path(folder) / "report.json"
        command = [sys.executable, "-m", "diloco", "bench", verb, "--json", str(file)]
        if quick:
            command.append("--quick")
        # Its progress goes to the terminal as it is; its table would come twice.
        status = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=False).returncode
        if status in (0, 1) and file.exists():
            report: dict[str, Any] = json.loads(file.read_text())
            return report, ""
        return {}, f"{verb}: `diloco bench {verb}` ended with status {status} and no report; run it alone to see why"
