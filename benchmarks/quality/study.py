"""Trains what results.json lacks, then rewrites the tables of docs/results/quality.md and its plot.

    .venv/bin/python -m benchmarks.quality.study [--fresh] [--workers N] [TABLE ...]

All runs take about five hours of one core.
An interrupted study continues where it was.
"""

from __future__ import annotations

import argparse
import ctypes
import multiprocessing
import os
import re
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

from benchmarks.quality.plot import draw
from benchmarks.quality.results import Results
from benchmarks.quality.tables import TABLES

PAGE = Path(__file__).resolve().parents[2] / "docs" / "results" / "quality.md"


def with_tables(page: str, results: Results, names: Iterable[str] = TABLES) -> str:
    """A table stands below the comment that names it."""
    for name in names:
        header, *rows = TABLES[name](results)
        table = "".join(f"| {' | '.join(row)} |\n" for row in (header, ["---"] * len(header), *rows))
        page, found = re.subn(rf"(<!-- {name} -->\n\n)(\|.*\n)*", rf"\g<1>{table}", page)
        if found != 1:
            raise ValueError(f"expected the comment <!-- {name} --> once in {PAGE}, found it {found} times")
    return page


def keep_freed_memory() -> None:
    """Otherwise malloc maps every large tensor anew, and page faults take much of a step."""
    mmap_max, trim_threshold = -4, -1
    ctypes.CDLL(None).mallopt(mmap_max, 0)
    ctypes.CDLL(None).mallopt(trim_threshold, 2**31 - 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", metavar="TABLE", help=f"any of {', '.join(TABLES)}; default: all")
    parser.add_argument("--workers", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--fresh", action="store_true", help="also repeat the runs that another commit has made")
    given = parser.parse_args()
    if unknown := set(given.tables) - set(TABLES):
        parser.error(f"expected tables among {', '.join(TABLES)}, got {', '.join(sorted(unknown))}")
    with ProcessPoolExecutor(given.workers, multiprocessing.get_context("spawn"), keep_freed_memory) as executor:
        results = Results(executor=executor, fresh=given.fresh)
        names = given.tables or TABLES
        with ThreadPoolExecutor(given.workers) as askers:  # trains; the page may be edited meanwhile
            list(askers.map(lambda name: list(TABLES[name](results)), names))
        PAGE.write_text(with_tables(PAGE.read_text(), results, names))
        if not given.tables:
            draw(results, PAGE.with_suffix(".png"))


if __name__ == "__main__":
    main()
