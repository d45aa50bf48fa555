"""What `diloco simulate table` makes: cells, ours beside the paper's, and what they add up to."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

Cell = dict[str, Any]


@dataclass(frozen=True)
class TableCheck:
    """A sentence with a number that says whether it holds."""

    text: str
    ok: bool


@dataclass
class PaperTable:
    name: str
    title: str
    source: str
    unit: str
    columns: tuple[str, ...]  # headings of the cells of a row
    rows: list[tuple[str, list[Cell]]]
    checks: list[TableCheck] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    more: dict[str, Any] = field(default_factory=dict)  # of the JSON report

    @property
    def cells(self) -> list[Cell]:
        return [cell for _, cells in self.rows for cell in cells]

    @property
    def ok(self) -> bool:
        return all(check.ok for check in self.checks)


def compared(ours: float, paper: float, within: float) -> dict[str, Any]:
    """Returns the keys of a cell that compare it with the paper's value."""
    difference = ours - paper
    return {"paper": paper, "difference": difference, "pass": abs(difference) <= within}


def mean_difference(cells: list[Cell]) -> float:
    return sum(abs(float(cell["difference"])) for cell in cells) / len(cells)


def largest_difference(cells: list[Cell]) -> float:
    return max(abs(float(cell["difference"])) for cell in cells)


def within(name: str, number: float, limit: float, unit: str) -> TableCheck:
    return TableCheck(f"{name} {number:.2f} {unit}, at most {limit:g}", number <= limit)


def text(table: PaperTable) -> str:
    """Formats each cell as "sampled | closed form (paper)", with a mark if they are too far apart."""

    def shown(cell: Cell) -> str:
        mark = "" if cell["pass"] else " !"
        return f"{cell['goodput']:.1f} | {cell['closed_form']:.1f} ({cell['paper']:g}){mark}"

    grid = [["", *table.columns]]
    grid += [[name, *(shown(cell) for cell in cells)] for name, cells in table.rows]
    widths = [max(len(row[i]) for row in grid if i < len(row)) for i in range(max(map(len, grid)))]
    lines = [f"{table.title}. {table.unit}; sampled | closed form; in brackets {table.source}"]
    lines += ["  ".join(word.ljust(width) for word, width in zip(row, widths, strict=False)).rstrip() for row in grid]
    lines += [f"{'pass' if check.ok else 'FAIL'}  {check.text}" for check in table.checks]
    lines += table.notes
    return "\n".join(lines)
