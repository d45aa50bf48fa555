"""`diloco replay`: a run once more, from its event log and the payloads that the syncer kept."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import typer

from diloco import audit

SCHEMA = "diloco.replay.1"


def run(
    logs: list[Path],
    capture: Path | None,
    threads: int,
    until: str | None,
    explain: str | None,
    json_file: str | None,
    out: Path | None,
) -> int:
    """The command. 0: all the same; 1: something is not, or an input cannot be read; 2: bad arguments."""
    from diloco._tools.replay import replay, rounds
    from diloco._tools.report import command_line, common, why_no_file, write_json

    try:
        for option, path in (("--json", json_file), ("--out", out and str(out))):
            if path and path != "-" and (why := why_no_file(option, path)):
                raise ValueError(why)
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
    except audit.AuditError as error:
        typer.echo(f"diloco replay: {error}", err=True)
        return 1
    except (OSError, ValueError) as error:
        typer.echo(f"diloco replay: {error}", err=True)
        return 2
    except KeyboardInterrupt:
        typer.echo("interrupted", err=True)
        return 130
    typer.echo("\n".join(lines), err=json_file == "-")
    if json_file:
        write_json({**common(SCHEMA, command_line(), 0), **report}, json_file)
    return 1 if report.get("trouble") else 0
