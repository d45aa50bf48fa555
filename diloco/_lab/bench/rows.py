"""What a benchmark found: measurements beside the baseline of the same run, and the goal for their ratio."""

from __future__ import annotations

import operator
import statistics
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any, Literal

from diloco._lab.bench.timing import ratios
from diloco._tools.report import command_line, common

Op = Literal[">=", "<="]
Moved = tuple[int, list[float]]  # bytes, and the seconds that they took in each turn
_HOLDS = {">=": operator.ge, "<=": operator.le}


@dataclass(frozen=True)
class Row:
    """Compares one measurement with its yardstick.

    `value` and `yardstick` are medians over the turns, in `unit`; `ratio` is the median of the turns' ratios, from
    `ratio_least` to `ratio_largest`.
    """

    name: str
    text: str
    value: float
    unit: str
    yardstick: float
    yardstick_text: str
    ratio: float
    ratio_least: float
    ratio_largest: float
    op: Op
    goal: float

    @staticmethod
    def beside(
        name: str,
        text: str,
        value: float,
        unit: str,
        yardstick: float,
        yardstick_text: str,
        ratio: tuple[float, float, float],
        op: Op,
        goal: float,
    ) -> Row:
        """Makes a row from the least, median and largest ratio, as timing.ratios() gives them."""
        least, middle, largest = ratio
        return Row(name, text, value, unit, yardstick, yardstick_text, middle, least, largest, op, goal)

    @property
    def reached(self) -> bool:
        return bool(_HOLDS[self.op](self.ratio, self.goal))

    def values(self) -> dict[str, Any]:
        return asdict(self) | {"reached": self.reached}

    @staticmethod
    def of(values: Mapping[str, Any]) -> Row:
        """Makes a row from the result of values()."""
        return Row(**{field.name: values[field.name] for field in fields(Row)})


def speed_row(name: str, text: str, ours: Moved, theirs: Moved, beside: str, goal: float) -> Row:
    value, yardstick = (size / statistics.median(seconds) / 1e9 for size, seconds in (ours, theirs))
    ratio = ratios(theirs[1], ours[1], ours[0] / theirs[0])
    return Row.beside(name, text, value, "GB/s", yardstick, beside, ratio, ">=", goal)


def time_row(name: str, text: str, ours: list[float], theirs: list[float], beside: str, op: Op, goal: float) -> Row:
    """Makes a row from the seconds of each turn.

    The goal bounds our share of their time ("<="), or our speed-up (">=").
    """
    ratio = ratios(ours, theirs) if op == "<=" else ratios(theirs, ours)
    value, yardstick = 1e3 * statistics.median(ours), 1e3 * statistics.median(theirs)
    return Row.beside(name, text, value, "ms", yardstick, beside, ratio, op, goal)


def report(what: str, rows: list[Row], **values: Any) -> dict[str, Any]:
    """Returns a benchmark's report, whose `ok` says that every goal is reached."""
    return {
        **common(f"diloco.bench.{what}.1", command_line(), 0),
        "ok": all(row.reached for row in rows),
        **values,
        "results": [row.values() for row in rows],
    }


def table(rows: Iterable[Row]) -> str:
    """Formats each row with its yardstick, its ratio, that ratio's range over the turns, and its goal."""
    rows = list(rows)
    width = max((len(row.text) for row in rows), default=0)
    lines = [f"{'':<{width}}  {'measured':>14}  {'yardstick':>14}  {'ratio':>6}  {'(range)':<15}  goal"]
    for row in rows:
        measured, yardstick = (f"{value:>9.4g} {row.unit:<4}" for value in (row.value, row.yardstick))
        between = f"({row.ratio_least:.2f} … {row.ratio_largest:.2f})"
        goal = f"{row.op} {row.goal:g} {'reached' if row.reached else 'MISSED'}: {row.yardstick_text}"
        lines.append(f"{row.text:<{width}}  {measured}  {yardstick}  {row.ratio:>6.2f}  {between:<15}  {goal}")
    return "\n".join(lines)
