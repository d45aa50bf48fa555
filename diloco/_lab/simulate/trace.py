"""A recorded run once more, under other settings: `diloco simulate run --trace FILE`.

FILE is a syncer's event log. Of every learner it gives the time of a step (between two merges of one fragment, over
the steps that were merged), how much that varies, when the learner was away (from `leave` to the next `join`), and
how long its answers took. The virtual cluster runs learners like these: with the recorded settings, which shows how
near it comes, and with those of --config.
"""

from __future__ import annotations

import json
import statistics
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from diloco import audit
from diloco._lab.simulate.config import FIELDS, GIVEN_TO_TRACE, check_combination, unknown, with_defaults
from diloco._lab.simulate.core import Spec, percents, run_all

SETTINGS = ("sync_every", "num_fragments", "overlap_steps", "min_quorum", "grace", "grace_gamma", "grace_s", "adopt")
MOST_JITTER = 0.9
LEAST_STEP_S = 1e-4


@dataclass
class Recorded:
    """A learner as the log has it."""

    joined: float
    away: list[list[float]] = field(default_factory=list)  # [from, to); the last may be open
    merged: dict[int, list[tuple[float, int]]] = field(default_factory=dict)  # fragment: (time, steps)
    answers: list[float] = field(default_factory=list)

    def step_times(self) -> list[float]:
        """Returns the step times between successive merges of a fragment that have no absence between them."""
        times = []
        for merges in self.merged.values():
            for (before, _), (after, steps) in pairwise(merges):
                if steps > 0 and not any(start < after and before < end for start, end in self.away):
                    times.append((after - before) / steps)
        return times


def lines_of(path: Path) -> list[dict[str, Any]]:
    """Reads the events. Raises ValueError, with the line, for a file that is torn or no event log."""
    try:
        lines = list(audit.read_lines(path))
    except audit.AuditError as error:
        raise ValueError(str(error)) from None
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from None
    events: list[dict[str, Any]] = []
    for number, line in enumerate(lines, start=1):
        try:
            event = json.loads(line)
            ok = isinstance(event, dict) and isinstance(event["event"], str) and isinstance(event["t"], int | float)
        except (ValueError, KeyError):
            ok = False
        if not ok:
            raise ValueError(f"{path} line {number} is torn or no event of a syncer's log: {line.rstrip()[:60]!r}")
        events.append(event)
    if not events or events[0]["event"] != "start":
        raise ValueError(f"{path} line 1 is not the start of a syncer's event log")
    if not lines[-1].endswith(b"\n"):
        raise ValueError(f"{path} line {len(events)} is torn: it has no end of line")
    return events


def longest_incarnation(events: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Returns the events of the syncer's longest incarnation. Each begins with `start`, and has its own clock."""
    incarnations: list[list[dict[str, Any]]] = []
    for event in events:
        if event["event"] == "start":
            incarnations.append([])
        incarnations[-1].append(event)
    return max(incarnations, key=lambda incarnation: incarnation[-1]["t"])


def learners_of(path: Path, incarnation: list[dict[str, Any]]) -> dict[str, Recorded]:
    learners: dict[str, Recorded] = {}
    for event in incarnation:
        kind, at = event["event"], float(event["t"])
        try:
            if kind == "join":
                known = learners.setdefault(event["learner"], Recorded(at))
                if known.away and known.away[-1][1] == float("inf"):
                    known.away[-1][1] = at
            elif kind == "leave":
                learners[event["learner"]].away.append([at, float("inf")])
            elif kind == "merge":
                for member in event["members"]:
                    learner = learners[member["learner"]]
                    learner.merged.setdefault(event["fragment"], []).append((at, int(member["steps"])))
                    learner.answers.append(float(member["answer_s"]))
        except (KeyError, TypeError, ValueError):
            raise ValueError(
                f"{path}: a line of event {kind} at {at:g} s is not as a syncer writes it: {event}"
            ) from None
    return learners


def spec_of(
    incarnation: list[dict[str, Any]], learners: dict[str, Recorded], settings: dict[str, str], seed: int
) -> Spec:
    horizon = float(incarnation[-1]["t"])
    specs = []
    answers = [answer for learner in learners.values() for answer in learner.answers]
    for learner in learners.values():
        times = learner.step_times()
        if not times:
            continue  # it was merged too seldom to say anything
        step = max(LEAST_STEP_S, statistics.median(times))
        spread = statistics.pstdev(times) * 3**0.5 / step  # a uniform distribution as wide
        specs.append(
            {
                "step_s": step,
                "jitter": min(MOST_JITTER, spread),
                "from_s": learner.joined,
                "pauses": [[start, min(end, horizon)] for start, end in learner.away if start < horizon],
            }
        )
    if not specs:
        raise ValueError("the event log has no learner with two merges of one fragment; it is too short to be replayed")
    return {
        "settings": settings,
        "learners": specs,
        "horizon_s": horizon,
        "seed": seed,
        # An answer is a question and a contribution: two ways.
        "delay_s": statistics.median(answers) / 2.0,
    }


def as_recorded(incarnation: list[dict[str, Any]]) -> dict[str, str]:
    written = incarnation[0].get("settings", {})
    return {name: written[name] for name in SETTINGS if name in written}


def others(given: dict[str, Any], recorded: dict[str, str], learners: int) -> tuple[dict[str, str], dict[str, Any]]:
    """Returns the recorded settings with those of --config on top, and its network."""
    for section in given:
        if section not in GIVEN_TO_TRACE:
            raise unknown("with --trace, section", f"[{section}]", [f"[{one}]" for one in sorted(GIVEN_TO_TRACE)])
    config = with_defaults(given, needed=False)
    run, network = given.get("run", {}), given.get("network", {})
    if "learners" in run:
        raise ValueError(f"[run] learners must be left out with --trace, which has {learners}")
    changed = {name: str(config["run"][name]) for name in run if name in SETTINGS}
    if left := sorted(set(run) - set(changed)) + sorted(set(network) - {"delay_s"}):
        raise ValueError(
            f"with --trace, {left[0]} must be left out: the event log has no payload sizes or failures to go with it"
        )
    settings = recorded | changed
    quorum = int(settings["min_quorum"])
    if not 1 <= quorum <= learners:
        raise ValueError(f"[run] min_quorum must be from 1 to the learners of the trace, {learners}, got {quorum}")
    steps = {name: int(settings[name]) for name in ("sync_every", "overlap_steps")}
    check_combination({"run": {**steps, "min_quorum": quorum, "learners": learners}, "fleet": {}})
    return settings, {name: network[name] for name in network if name in FIELDS["network"]}


def row(name: str, settings: dict[str, str], result: Spec, horizon_s: float) -> dict[str, Any]:
    return {
        "name": name,
        "settings": settings,
        "merges": result["merges"],
        "merges_per_s": result["merges"] / horizon_s,
        "members": result["members"],
        **percents(result, "goodput", "merged_goodput", "outer_progress", "uptime"),
    }


def analyse_trace(path: Path, given: dict[str, Any], seed: int, workers: int) -> dict[str, Any]:
    incarnation = longest_incarnation(lines_of(path))
    learners = learners_of(path, incarnation)
    recorded = as_recorded(incarnation)
    merges = [event for event in incarnation if event["event"] == "merge"]
    same = spec_of(incarnation, learners, recorded, seed)
    settings, network = others(given, recorded, len(same["learners"]))
    specs = [same]
    if given:
        specs.append({**same, "settings": settings, **network})
    results = run_all(specs, workers)
    horizon = same["horizon_s"]
    rows = [row("replayed", recorded, results[0], horizon)]
    if given:
        rows.append(row("with the other settings", settings, results[1], horizon))
    return {
        "trace": str(path),
        "horizon_s": horizon,
        "recorded": {
            "merges": len(merges),
            "merges_per_s": len(merges) / horizon,
            "members": sum(len(merge["members"]) for merge in merges) / max(1, len(merges)),
        },
        "learners": [
            {"learner": name, "step_s": spec["step_s"], "jitter": spec["jitter"], "away": spec["pauses"]}
            for name, spec in zip((n for n, one in learners.items() if one.step_times()), same["learners"], strict=True)
        ],
        "delay_s": same["delay_s"],
        "runs": rows,
    }


def trace_text(report: dict[str, Any]) -> str:
    was = report["recorded"]
    lines = [f"{report['horizon_s']:.0f} s of the event log, answers within {2 * report['delay_s']:.3g} s"]
    lines += [
        f"  {one['learner']}: a step takes {one['step_s']:.3g} s +- {100 * one['jitter']:.0f} %, "
        f"away {len(one['away'])} times"
        for one in report["learners"]
    ]
    lines.append(f"recorded: {was['merges']} merges with {was['members']:.2f} learners")
    lines += [
        f"{run['name']}: {run['merges']} merges with {run['members']:.2f} learners, goodput {run['goodput']:.1f} %, "
        f"merged {run['merged_goodput']:.1f} %, outer progress {run['outer_progress']:.1f} %, "
        f"uptime {run['uptime']:.2f} %"
        for run in report["runs"]
    ]
    return "\n".join(lines)
