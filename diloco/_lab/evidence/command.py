"""The command behind `diloco evidence`."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from diloco._base.display.command import CommandError, exits, say
from diloco._lab.evidence.check import check
from diloco._lab.evidence.page import page
from diloco._lab.evidence.report import build, write
from diloco._lab.evidence.runner import results_of, run_units, units_of
from diloco._lab.evidence.table import EvidenceTable
from diloco._lab.evidence.tables import TABLES
from diloco._lab.evidence.tables.starvation import starved
from diloco._tools.report import check_outputs, cores

SEEDS = 8
QUICK_SEEDS = 2


@dataclass(frozen=True)
class EvidenceOptions:
    tables: tuple[str, ...] = ()
    seeds: int = 0
    quick: bool = False
    check: bool = False
    page: bool = False
    write: bool = False
    json: str | None = None
    folder: str = "docs/results"
    workers: int = 0


def chosen_tables(names: tuple[str, ...]) -> tuple[EvidenceTable, ...]:
    known = {table.name: table for table in TABLES}
    unknown = [name for name in names if name not in known]
    if unknown:
        raise CommandError(f"no table {', '.join(unknown)}; expected {', '.join(known)}")
    return tuple(known[name] for name in names) if names else TABLES


def recorded_tables(folder: Path) -> tuple[EvidenceTable, ...]:
    names = {table["name"] for table in json.loads((folder / "evidence.json").read_text())["tables"]}
    return tuple(table for table in TABLES if table.name in names)


@exits("evidence", {OSError: 2})
def run_evidence(options: EvidenceOptions) -> int:
    """Runs `diloco evidence`, and returns its exit status.

    That is 0 whatever the verdicts, 1 if --check found a difference or a learner was starved, and 2 for wrong
    arguments.
    """
    tables = chosen_tables(options.tables)
    folder = Path(options.folder)
    if options.write and not folder.is_dir():
        raise CommandError(f"--write: {folder} is not a directory")
    needs_recorded = options.check or options.page or (options.write and options.tables)
    if needs_recorded and not (folder / "evidence.json").is_file():
        raise CommandError(f"{folder / 'evidence.json'} is missing; `diloco evidence --write` makes it")
    check_outputs(options.json, stdout=False)
    workers = options.workers or cores()
    if options.page:
        report = json.loads((folder / "evidence.json").read_text())
        (folder / "evidence.md").write_text(page(report, TABLES))
        return 0
    if options.check:
        return run_check(tables if options.tables else recorded_tables(folder), folder, workers)
    return run_tables(tables, options, folder, workers)


def run_check(tables: tuple[EvidenceTable, ...], folder: Path, workers: int) -> int:
    found = check(tables, folder, workers, TABLES)
    for sentence in found:
        say("evidence", sentence)
    say("evidence", "differs" if found else f"one row of each of {len(tables)} tables is as recorded")
    return 1 if found else 0


def with_tables(recorded: dict[str, Any], report: dict[str, Any]) -> dict[str, Any]:
    """Returns the recorded report with the new one's tables in it.

    If older tables remain, the report keeps their description, and each new table names its commit.
    """
    tables = {table["name"]: table for table in recorded["tables"]}
    replaces_all = tables.keys() <= {table["name"] for table in report["tables"]}
    commit = {} if replaces_all else {"commit": report["commit"]}
    tables |= {table["name"]: table | commit for table in report["tables"]}
    order = [table.name for table in TABLES]
    described = report if replaces_all else recorded
    return {**described, "tables": sorted(tables.values(), key=lambda table: order.index(table["name"]))}


def run_tables(tables: tuple[EvidenceTable, ...], options: EvidenceOptions, folder: Path, workers: int) -> int:
    seeds = options.seeds or (QUICK_SEEDS if options.quick else SEEDS)
    units = units_of(tables, seeds)
    say("evidence", f"{len(units)} runs of {len(tables)} tables with {seeds} seeds in {workers} processes")
    began = time.monotonic()
    results = run_units(units, workers)
    parts = [(table, results_of(table, results, seeds)) for table in tables]
    names = " ".join(["diloco evidence", *options.tables, f"--seeds {seeds}"])
    report = build(parts, seeds, time.monotonic() - began, names)
    if options.write:
        recorded = with_tables(json.loads((folder / "evidence.json").read_text()), report) if options.tables else report
        write(recorded, folder / "evidence.json")
        (folder / "evidence.md").write_text(page(recorded, TABLES))
        say("evidence", f"{folder / 'evidence.md'} and {folder / 'evidence.json'} written")
    else:
        print(page(report, TABLES))
    if options.json:
        write(report, Path(options.json))
    hungry = [sentence for table, part in parts if table.name == "starvation" for sentence in starved(part)]
    for sentence in hungry:
        say("evidence", f"starved: {sentence}")
    return 1 if hungry else 0
