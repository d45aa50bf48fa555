"""Trains what results.json lacks, then rewrites the tables of docs/results/quality.md and the README's picture.

    .venv/bin/python -m benchmarks.quality.study [--fresh {diloco,all}] [--workers N] [TABLE ...]

An interrupted study continues where it was. A study of all tables also drops the runs that no table shows.
"""

from __future__ import annotations

import argparse
import ctypes
import multiprocessing
import os
import re
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

import torch

from benchmarks.pages import filled
from benchmarks.quality import ablation, link_tables, pretraining_tables, script_tables
from benchmarks.quality.picture import PICTURE, picture
from benchmarks.quality.results import FILE, PAGE, VARIANTS, Results, every, is_baseline, none, uses_diloco

NOT_MEASURED = "not measured"
TABLES: dict[str, Callable[[Results], script_tables.Table]] = {
    table.__name__: table
    for table in (
        script_tables.scripts,
        script_tables.speed_up,
        link_tables.by_link,
        link_tables.against_rivals,
        link_tables.longer_runs,
        script_tables.at_best_rates,
        script_tables.varied_scripts,
        script_tables.conditions,
        script_tables.islands,
        ablation.ablation,
        pretraining_tables.by_learners,
        pretraining_tables.usual_recipe,
        pretraining_tables.wider_model,
        pretraining_tables.by_traffic,
        pretraining_tables.by_setting,
    )
}


def with_tables(page: str, results: Results) -> str:
    """Returns the page with all tables. A figure that needs an unmeasured run is NaN."""
    for name, table_of in TABLES.items():
        header, *rows = table_of(results)
        rows = [[NOT_MEASURED if re.search(r"\bnan\b", cell) else cell for cell in row] for row in rows]
        page = filled(page, {name: [header, *rows]})
    return page


def prepare_worker() -> None:
    """Keeps freed memory and flushes denormal numbers, since page faults and those numbers can take much of a step."""
    mmap_max, trim_threshold = -4, -1
    ctypes.CDLL(None).mallopt(mmap_max, 0)
    ctypes.CDLL(None).mallopt(trim_threshold, 2**31 - 1)
    torch.set_flush_denormal(True)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "tables", nargs="*", metavar="TABLE", help=f"train only for these, of {', '.join(TABLES)}; default: all"
    )
    parser.add_argument("--workers", type=int, default=len(os.sched_getaffinity(0)), help="processes that train")
    parser.add_argument("--fresh", choices=("diloco", "all"), help="repeat these runs if another commit has made them")
    parser.add_argument("--baselines", action="store_true", help="train no run that uses diloco")
    parser.add_argument(
        "--variant",
        metavar="LABEL",
        help="record this build's changed preset as a row of the ablation, in variants/LABEL.json",
    )
    given = parser.parse_args()
    if unknown := set(given.tables) - set(TABLES):
        parser.error(f"expected tables among {', '.join(TABLES)}, got {', '.join(sorted(unknown))}")
    if given.variant and given.tables:
        parser.error("expected no table with --variant, which trains for the ablation")
    return given


def main() -> None:
    given = arguments()
    names = ["ablation"] if given.variant else given.tables or list(TABLES)
    repeats = {None: none, "diloco": uses_diloco, "all": every}[given.fresh]
    with ProcessPoolExecutor(given.workers, multiprocessing.get_context("spawn"), prepare_worker) as executor:
        if given.variant:
            variant = Results(VARIANTS / f"{given.variant.replace(' ', '_')}.json", executor, repeats=repeats)
            variant.of(*ablation.runs_of(script_tables.AUTO))
        results = Results(FILE, executor, is_baseline if given.baselines or given.variant else every, repeats)
        with ThreadPoolExecutor(given.workers) as askers:  # trains; the page may be edited meanwhile
            list(askers.map(lambda name: list(TABLES[name](results)), names))
    if set(names) == set(TABLES):
        results.drop_unasked()
    PAGE.write_text(with_tables(PAGE.read_text(), Results()))  # Tables share runs, so any of them may have changed.
    picture(Results()).savefig(PICTURE)


if __name__ == "__main__":
    main()
