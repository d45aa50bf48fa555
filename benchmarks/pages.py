"""Puts measured tables into the pages of docs/results, whose prose is written by hand."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

RESULTS = Path(__file__).resolve().parents[1] / "docs" / "results"
SPEED_PAGE = RESULTS / "speed.md"

Table = Sequence[Sequence[object]]  # The first row is the heading.


def markdown(table: Table) -> str:
    heading, *rows = table
    return "".join(f"| {' | '.join(map(str, row))} |\n" for row in (heading, ["---"] * len(heading), *rows))


def filled(page: str, tables: Mapping[str, Table]) -> str:
    """Returns the page with each table below the comment that names it, in place of the table that stood there."""
    for name, table in tables.items():
        parts = re.split(rf"(?<=<!-- {name} -->\n\n)(?:\|.*\n)*", page)
        if len(parts) != 2:
            raise ValueError(f"expected the comment <!-- {name} --> once in the page, found it {len(parts) - 1} times")
        before, after = parts
        page = before + markdown(table) + ("\n" if after[:1].strip() else "") + after
    return page
