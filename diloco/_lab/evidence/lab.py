"""Cells of the lab's tables as rows of the evidence: what happens is drawn, so a cell has an interval over seeds."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from diloco._lab.evidence.train import Result
from diloco._lab.simulate import bandwidth, goodput, published, scavenge
from diloco._lab.simulate.core import decoupled
from diloco._lab.simulate.table import PaperTable


@dataclass(frozen=True)
class GoodputCell:
    """Simulates a cell of table 1a. A `quorum` other than 1 is a control, and so is `returns` = False."""

    system: str
    learners: int
    chips: int
    quorum: int = 1
    returns: bool = True

    def run(self, seed: int) -> Result:
        hours = goodput.hours_of(self.chips, self.learners)
        if self.system != "decoupled":
            found = goodput.data_parallel(self.chips, self.system == "elastic", seed, hours)
            return Result({"goodput": found["goodput"], "uptime": found["training"]})
        spec = goodput.decoupled_spec(self.chips, self.learners, seed, goodput.LEAST_HOURS, self.quorum, self.returns)
        found = decoupled(spec)
        names = ("goodput", "merged_goodput", "uptime", "outer_progress")
        return Result({name: found[name] for name in names})


@dataclass(frozen=True)
class ScavengedRun:
    """Measures the time relative to a run without extra compute."""

    system: str
    extra: float

    def run(self, seed: int) -> Result:
        if self.system == "elastic":
            return Result({"time": scavenge.data_parallel_sampled(self.extra, seed)})
        with_extra, without = (decoupled(scavenge.decoupled_spec(extra, seed)) for extra in (self.extra, 0.0))
        return Result({"time": with_extra["budget_s"] / without["budget_s"]})


@dataclass(frozen=True)
class BandwidthCells:
    """Computes the share of a paper's cells that are within one step of the grid. Nothing in it is random."""

    table: Callable[[int, int], PaperTable]

    def run(self, seed: int) -> Result:
        cells = self.table(seed, 1).cells
        return Result({"cells": sum(abs(cell["difference"]) <= 1 for cell in cells) / len(cells)})


def rows() -> dict[str, GoodputCell | ScavengedRun | BandwidthCells]:
    chips = 1_200_000
    parallel = {
        "data-parallel, not elastic, 1.2M chips": GoodputCell("non_elastic", 1, chips),
        "data-parallel, elastic, 1.2M chips": GoodputCell("elastic", 1, chips),
    }
    learners = {f"M = {m}, 1.2M chips": GoodputCell("decoupled", m, chips) for m in published.TABLE_11}
    controls = {
        "M = 4, 2.4M chips": GoodputCell("decoupled", 4, 2_400_000),
        "M = 8, K = 8, 1.2M chips": GoodputCell("decoupled", 8, chips, quorum=8),
        "M = 8, no returns, 1.2M chips": GoodputCell("decoupled", 8, chips, returns=False),
    }
    scavenged = {
        f"{name}, +{100 * extra:.0f} %": ScavengedRun(system, extra)
        for system, name in (("elastic", "data-parallel"), ("decoupled", "decoupled"))
        for extra in (0.25, 1.0, 3.0)
    }
    cells = {
        "bandwidth, Streaming DiLoCo": BandwidthCells(bandwidth.table_bandwidth),
        "bandwidth, scaling laws": BandwidthCells(bandwidth.table_scaling),
        "bandwidth, eager updates": BandwidthCells(bandwidth.table_eager),
    }
    return parallel | learners | controls | scavenged | cells
