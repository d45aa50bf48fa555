"""`diloco replay`: a run once more, from its event log and the payloads that the syncer kept.

Exit status: 0 all the same; 1 something is not, or an input cannot be read; 2 bad arguments.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from diloco import audit
from diloco._base.display.command import exits
from diloco._tools.report import check_outputs, check_writable, publish
from diloco.cli.options import JsonFile

SCHEMA = "diloco.replay.1"


@exits("replay", {audit.AuditError: 1, OSError: 2, ValueError: 2})
def run_replay(
    logs: Annotated[list[Path], typer.Argument(metavar="EVENTS", help="The syncer's event logs, oldest first.")],
    capture: Annotated[
        Path | None, typer.Option(metavar="FOLDER", help="The directory of diloco-syncer --capture.")
    ] = None,
    threads: Annotated[int, typer.Option(min=1, max=256, metavar="N", help="Threads for merging.")] = 1,
    until: Annotated[
        str | None,
        typer.Option(metavar="ROUND", help="Stop after this round, such as 17, or 2.17 in syncer epoch 2."),
    ] = None,
    explain: Annotated[
        str | None,
        typer.Option(metavar="ROUND", help="Show this round's members, weights, norms, cosines and delays."),
    ] = None,
    json_file: JsonFile = None,
    out: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write the weights at the end, as .safetensors or a torch file.")
    ] = None,
) -> int:
    """Recompute every version of a run from its event log and capture, and compare it bit for bit."""
    from diloco._tools.replay import replay, rounds

    check_outputs(json_file)
    if out and str(out) != "-":
        check_writable("--out", str(out))
    if capture is None and (explain is None or out):
        raise ValueError("expected --capture FOLDER, as diloco-syncer was given it; only --explain does without")
    if capture is not None and not capture.is_dir():
        raise ValueError(f"--capture {capture} is not a directory; give the one that diloco-syncer was given")
    events, notes = audit.read_events(logs)
    with audit.fields_required():
        notes += audit.missing_shards(events)
        last = rounds.find(events, until) if until else None
        if last is not None and any("shard" in event for event in events if event["event"] == "start"):
            events, last = rounds.as_of(events, last), None
        explained = rounds.find(events, explain) if explain else None
        report: dict[str, Any] = {"logs": [str(log) for log in logs], "notes": notes}
        lines = [f"note: {note}" for note in notes]
        cosines = None
        if capture is not None:
            ends = [at for at in (last, explained) if at is not None]
            made, machine = replay.replay(events, str(capture), threads, max(ends, default=None), explained)
            cosines = made.pop("cosines")
            report |= {"capture": str(capture), "threads": threads, **made}
            lines.append(replay.text(made, str(capture)))
            if out:
                replay.save_weights(machine, out)
        if explained is not None:
            report["round"] = rounds.explain(events, explained, cosines)
            lines.append(rounds.text(report["round"]))
    publish("\n".join(lines), report, json_file, SCHEMA)
    return 1 if report.get("trouble") else 0
