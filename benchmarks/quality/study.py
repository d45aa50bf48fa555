"""Trains what results.json lacks, then rewrites the tables of docs/results/quality.md and its plot.

    .venv/bin/python benchmarks/quality/study.py [--workers N] [TABLE ...]

Delete results.json, or lines of it, to measure them again. All runs take about 45 minutes of one core.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import re
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from plot import draw
from results import Results
from tables import TABLES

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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", metavar="TABLE", help=f"any of {', '.join(TABLES)}; default: all")
    parser.add_argument("--workers", type=int, default=len(os.sched_getaffinity(0)))
    given = parser.parse_args()
    if unknown := set(given.tables) - set(TABLES):
        parser.error(f"expected tables among {', '.join(TABLES)}, got {', '.join(sorted(unknown))}")
    with ProcessPoolExecutor(given.workers, multiprocessing.get_context("spawn")) as executor:
        results = Results(executor=executor)
        names = given.tables or TABLES
        with_tables(PAGE.read_text(), results, names)  # trains; the page may be edited meanwhile
        PAGE.write_text(with_tables(PAGE.read_text(), results, names))
        if not given.tables:
            draw(results, PAGE.with_suffix(".png"))


if __name__ == "__main__":
    main()
