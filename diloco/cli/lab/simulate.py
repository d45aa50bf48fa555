"""`diloco simulate`: random simulations of the virtual cluster, and the paper's goodput table."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from diloco._base.config import document
from diloco._base.display.command import ProgressLine, exits
from diloco._tools.report import check_outputs, command_line, common, write_json
from diloco.cli.counts import CountsGroup
from diloco.cli.options import JsonFile

SCHEMA = "diloco.simulate.cluster.1"
CHUNK_EVENTS = 200_000  # events between two looks at Ctrl-C

Seed = Annotated[int, typer.Option(min=0, max=2**31, metavar="S", help="The random seed.")]
Workers = Annotated[int, typer.Option(min=0, max=1024, metavar="N", help="Simulations at a time; 0 = one per core.")]

app = typer.Typer(cls=CountsGroup, no_args_is_help=True, help="Simulations under a virtual clock.")


@app.command("cluster")
@exits("simulate cluster", {OSError: 2, ValueError: 2})
def _cluster(
    events: Annotated[
        int, typer.Option(min=1, metavar="N", help="The minimum number of messages, timers and steps.")
    ] = 1_000_000,
    seed: Annotated[
        int, typer.Option(min=0, max=2**62, metavar="S", help="Seed of the first scenario; the next has S + 1.")
    ] = 1,
    mode: Annotated[
        Literal["none", "small"],
        typer.Option(help="none is fast. small uses small tensors and recomputes every merge."),
    ] = "none",
    json_file: JsonFile = None,
    replay: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Run the scenario in FILE instead of random ones.")
    ] = None,
    shrink: Annotated[
        bool, typer.Option("--shrink", help="Print the smallest scenario found with the same first violation.")
    ] = False,
    floor: Annotated[
        float, typer.Option(min=0.0, metavar="N", help="Fail below this many events per second and core.")
    ] = 0.0,
) -> int:
    """Simulate learners and a syncer under random faults, and check the invariants after every event."""
    from diloco._lab.native import _C_lab

    if shrink and json_file == "-":
        raise ValueError("--shrink prints a scenario on stdout, so --json expects a file, got -")
    check_outputs(json_file)
    scenario = document(replay, "scenario", 16) if replay else None
    report = (
        json.loads(_C_lab.replay_scenario(scenario)) if scenario is not None else many(events, seed, mode == "small")
    )
    typer.echo(text(report), err=shrink or json_file == "-")  # then stdout is the scenario or the report alone
    if json_file:
        write_json({**common(SCHEMA, command_line(), report["seed"]), **report, "mode": mode}, json_file)
    if not report["violations"]:
        if report["events_per_s_per_core"] >= floor:
            return 0
        typer.echo(f"slower than the floor of {floor:.0f} events/s per core", err=True)
        return 1
    if shrink:
        first = report["violations"][0]["seed"]
        typer.echo(_C_lab.shrink_scenario(scenario or _C_lab.random_scenario(first, mode == "small")))
    return 1


@app.command("table")
def _table(
    name: Annotated[str, typer.Argument(metavar="TABLE", help="The number of the table, which is 1a.")],
    seed: Seed = 0,
    json_file: JsonFile = None,
    workers: Workers = 0,
) -> int:
    """Simulate the goodput table of Decoupled DiLoCo, and compare it with the published values."""
    from diloco._lab.simulate.command import run_table

    return run_table(name, seed, json_file, workers)


def many(events: int, seed: int, values: bool) -> dict[str, Any]:
    """Simulates scenarios until there are enough events, in chunks, so that Ctrl-C ends it within about a second."""
    from diloco._lab.native import _C_lab

    progress = ProgressLine(events)
    total: dict[str, Any] = {}
    while not total or total["events"] < events:
        done = total.get("events", 0)
        part = json.loads(_C_lab.simulate(min(CHUNK_EVENTS, events - done), seed + total.get("scenarios", 0), values))
        total = part if not total else add(total, part)
        progress.at(total["events"], f"{total['events']} of {events} events")
    total["seed"] = seed
    return total


def add(total: dict[str, Any], part: dict[str, Any]) -> dict[str, Any]:
    """Combines two reports."""
    steps = sum(r["share_of_steps_and_heartbeats"] * r["events"] for r in (total, part))
    out = {
        key: total[key] + part[key] for key in ("events", "scenarios", "merges", "violations", "cpu_s", "simulated_s")
    }
    for key in ("events_by_kind", "faults"):
        out[key] = {k: total[key].get(k, 0) + part[key].get(k, 0) for k in sorted({*total[key], *part[key]})}
    out["events_per_s_per_core"] = out["events"] / out["cpu_s"] if out["cpu_s"] > 0 else 0.0
    out["share_of_steps_and_heartbeats"] = steps / out["events"] if out["events"] else 0.0
    return out


def histogram(counts: dict[str, int]) -> str:
    """Formats the counts, with the most frequent first."""
    return ", ".join(f"{kind} {count}" for kind, count in sorted(counts.items(), key=lambda item: -item[1]))


def text(report: dict[str, Any]) -> str:
    """Formats the report for a terminal."""
    lines = [
        f"{report['events']} events in {report['scenarios']} scenarios from seed {report['seed']}: "
        f"{report['merges']} merges, {sum(report['faults'].values())} faults, "
        f"{report['events_per_s_per_core']:.0f} events/s per core",
        f"events: {histogram(report['events_by_kind'])}",
        f"faults: {histogram(report['faults']) or 'none'}",
    ]
    lines += [
        f"VIOLATED {one['invariant']} with seed {one['seed']} at event {one['event']} ({one['at_s']:.3f} s): "
        f"{one['text']}"
        for one in report["violations"]
    ]
    if not report["violations"]:
        lines.append("no invariant was violated")
    return "\n".join(lines)
