"""What a table of the evidence is: rows to run, columns to show, claims to judge."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from diloco._lab.evidence.stats import Interval, bootstrap, verdict
from diloco._lab.evidence.train import Result


class Runnable(Protocol):
    """A setting of an experiment; hashable, so that equal ones are run once."""

    def run(self, seed: int) -> Result: ...


@dataclass(frozen=True)
class EvidenceRow:
    name: str
    config: Runnable


@dataclass(frozen=True)
class Column:
    metric: str
    heading: str
    digits: int = 3
    percent: bool = False

    def text(self, value: float) -> str:
        if math.isnan(value):
            return "-"
        return f"{100 * value:.{self.digits}f} %" if self.percent else f"{value:.{self.digits}f}"


LOSS = Column("loss", "held-out loss")
MERGED = Column("merged", "tokens merged", 1, percent=True)
GOODPUT = Column("goodput", "goodput", 1, percent=True)

Results = Mapping[str, Sequence[Result]]  # by row, one per seed
Quantity = Callable[[Results], list[float]]  # one number per seed


@dataclass(frozen=True)
class Claim:
    """States that `quantity` lies between `low` and `high`, according to `source`."""

    text: str
    source: str
    quantity: Quantity
    what: str  # the quantity in words
    low: float = 0.0
    high: float = math.inf
    fitted: bool = False  # the model's parameters were fitted to this figure, so agreement confirms nothing

    def judge(self, results: Results) -> tuple[Interval, str]:
        interval = bootstrap(self.quantity(results))
        return interval, verdict(interval, self.low, self.high)


@dataclass(frozen=True)
class EvidenceTable:
    name: str
    title: str
    intro: str
    rows: tuple[EvidenceRow, ...]
    columns: tuple[Column, ...]
    claims: tuple[Claim, ...]
    check: str  # the row that --check makes again
    notes: str = ""
    seeds: int = 0  # 0: as many as asked for
    curve_at: tuple[float, ...] = ()  # times of the curve that are shown
    rows_shown: bool = True  # False leaves the rows to the JSON report


def of(row: str, metric: str = "loss") -> Quantity:
    return lambda results: [result.values[metric] for result in results[row]]


def difference_of(larger: Quantity, smaller: Quantity) -> Quantity:
    """Returns the quantity `larger` minus `smaller`, paired by seed."""
    return lambda results: [a - b for a, b in zip(larger(results), smaller(results), strict=True)]


def difference(larger: str, smaller: str, metric: str = "loss") -> Quantity:
    return difference_of(of(larger, metric), of(smaller, metric))


def ratio(upper: str, lower: str, metric: str) -> Quantity:
    return lambda results: [a / b for a, b in zip(of(upper, metric)(results), of(lower, metric)(results), strict=True)]


def excess(row: str, base: str) -> Quantity:
    """Returns the share by which the row's loss exceeds that of `base`."""
    return lambda results: [share - 1 for share in ratio(row, base, "loss")(results)]


def best(results: Results, rows: Sequence[str]) -> str:
    """Returns the row with the lowest mean loss. One that has diverged counts as the worst."""

    def mean_loss(row: str) -> float:
        losses = [result.values["loss"] for result in results[row]]
        mean = sum(losses) / len(losses)
        return mean if math.isfinite(mean) else math.inf

    return min(rows, key=mean_loss)


def best_difference(larger: Sequence[str], smaller: Sequence[str]) -> Quantity:
    """Returns the difference between the best rows of two groups."""
    return lambda results: difference(best(results, larger), best(results, smaller))(results)


def lower(better: str, than: str, text: str, source: str) -> Claim:
    """Claims that the first row's loss is below the second's."""
    return Claim(text, source, difference(than, better), f"loss of `{than}` - `{better}`")


def same(row: str, other: str, margin: float, text: str, source: str) -> Claim:
    """Claims that two losses are within `margin` nats of each other."""
    what = f"loss of `{row}` - `{other}`, within ±{margin}"
    return Claim(text, source, difference(row, other), what, -margin, margin)
