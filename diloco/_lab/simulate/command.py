"""The command behind `diloco simulate table`."""

from __future__ import annotations

import time
from dataclasses import asdict
from typing import Any

from diloco._base.display.command import CommandError, exits
from diloco._lab.simulate.goodput import table_1a
from diloco._lab.simulate.parameters import PARAMETERS
from diloco._lab.simulate.table import PaperTable, text
from diloco._tools.report import check_outputs, publish

SCHEMA = "diloco.simulate.table.1"


def report_of(table: PaperTable, wall_s: float) -> dict[str, Any]:
    return {
        "table": table.name,
        "title": table.title,
        "source": table.source,
        "unit": table.unit,
        "pass": table.ok,
        "wall_s": wall_s,
        "cells": table.cells,
        "checks": [{"text": check.text, "pass": check.ok} for check in table.checks],
        "notes": table.notes,
        "parameters": {name: asdict(parameter) for name, parameter in PARAMETERS.items()},
        **table.more,
    }


@exits("simulate")
def run_table(name: str, seed: int = 0, json_file: str | None = None, workers: int = 0) -> int:
    """Simulates the table. Returns 0 if it matches the paper within its limits, 1 if not, and 2 for bad arguments."""
    if name != "1a":
        raise CommandError(f"no table {name}; expected 1a")
    check_outputs(json_file)
    began = time.monotonic()
    table = table_1a(seed, workers)
    wall_s = time.monotonic() - began
    publish(f"{text(table)}\n{wall_s:.1f} s, seed {seed}", report_of(table, wall_s), json_file, SCHEMA, seed)
    return 0 if table.ok else 1
