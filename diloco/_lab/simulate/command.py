"""The command behind `diloco simulate table`."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any

from diloco._base.display.command import CommandError, exits
from diloco._lab.simulate.bandwidth import table_bandwidth, table_eager, table_scaling
from diloco._lab.simulate.goodput import Switches, decoupled_spec, table_1a, table_1b, table_11
from diloco._lab.simulate.hetero import table_hetero
from diloco._lab.simulate.parameters import PARAMETERS
from diloco._lab.simulate.scavenge import table_scavenge
from diloco._lab.simulate.table import PaperTable, text
from diloco._tools.report import (
    check_outputs,
    finite,
    publish,
    save_picture,
)

SCHEMA = "diloco.simulate.table.1"


@dataclass(frozen=True)
class Made:
    make: Callable[..., PaperTable]  # seed, processes; with switches if it is `switched`
    key: str  # of a cell, to be shown
    digits: int
    switched: bool = False


TABLES = {
    "1a": Made(table_1a, "goodput", 1, switched=True),
    "1b": Made(table_1b, "uptime", 2, switched=True),
    "11": Made(table_11, "goodput", 1, switched=True),
    "hetero": Made(table_hetero, "goodput", 1),
    "scavenge": Made(table_scavenge, "time", 3),
    "bandwidth": Made(table_bandwidth, "gbit_per_s", 1),
    "bandwidth-scaling": Made(table_scaling, "gbit_per_s", 1),
    "bandwidth-eager": Made(table_eager, "gbit_per_s", 1),
}
PLAIN = Switches()
SWITCHED = [name for name, made in TABLES.items() if made.switched]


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
def run_table(
    name: str,
    seed: int = 0,
    json_file: str | None = None,
    picture: str | None = None,
    workers: int = 0,
    switches: Switches = PLAIN,
) -> int:
    """Simulates a table. Returns 0 if it matches the paper within its limits, 1 if not, and 2 for bad arguments."""
    if name not in TABLES:
        raise CommandError(f"no table {name}; expected one of {', '.join(TABLES)}")
    if not switches.plain and name not in SWITCHED:
        raise CommandError(f"--no-returns and --min-quorum go with tables {', '.join(SWITCHED)}, got {name}")
    check_outputs(json_file, picture)
    made = TABLES[name]
    began = time.monotonic()
    table = made.make(seed, workers, **({"switches": switches} if made.switched else {}))
    wall_s = time.monotonic() - began
    shown = f"{text(table, made.key, made.digits)}\n{wall_s:.1f} s, seed {seed}"
    publish(shown, finite(report_of(table, wall_s)), json_file, SCHEMA, seed)  # null is more than the grid has
    if picture:
        from diloco._lab.simulate.picture import of_table

        save_picture(of_table(table, made.key, decoupled_spec(2_400_000, 8, seed, 1.0)["learners"]), picture)
    return 0 if table.ok else 1
