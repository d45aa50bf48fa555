"""`diloco bench fleet`: what one syncer carries. Many light learners on this machine against a real syncer process."""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from diloco._base.display.units import duration, size
from diloco._lab.bench.cost import Cost, calibrate
from diloco._lab.bench.fleet_cell import Cell, Stretch, measure
from diloco._lab.bench.rows import Op, Row
from diloco._lab.bench.timing import ratios
from diloco._lab.native import _C_lab

STATE_BYTES = 8  # of a parameter: weights, outer state
_EVENTS_PER_S = 200_000
_MEMORY_LEARNERS = 8


@dataclass(frozen=True)
class FleetOptions:
    """Chooses what is measured. `learners` and `parameters` are those of the largest fleet."""

    learners: int = 200
    parameters: int = 1 << 20
    quick: bool = False
    megabytes: int = 64  # of each array of the triad

    def fleet(self, learners: int) -> Cell:
        return Cell(
            learners=learners,
            parameters=self.parameters,
            fragments=2,
            step_s=0.5,
            spread=1.0,
            sync_every=4,
            seconds=6.0 if self.quick else 20.0,
        )

    def fleets(self) -> list[Cell]:
        few = [8] if self.quick else [1, 8, 50, 100]
        short = [replace(self.fleet(m), seconds=4.0) for m in few if m < self.learners]
        return [*short, self.fleet(self.learners)]

    def sizes(self) -> list[Cell]:
        """Returns cells with two learners and models of growing size."""
        if self.quick:
            return []
        return [
            Cell(learners=2, parameters=millions * 10**6, fragments=24, step_s=0.2, sync_every=24, seconds=5.0)
            for millions in (1, 10, 100, 1000)
        ]

    def memory_cell(self) -> Cell:
        nesterov = {"outer_optimizer": "nesterov", "outer_lr": 0.7, "outer_momentum": 0.9}
        return Cell(
            learners=_MEMORY_LEARNERS,
            parameters=16 << 20,
            fragments=24,
            step_s=0.1,
            sync_every=24,
            seconds=3.0,
            settings=nesterov,
        )

    def memory_bytes(self) -> int:
        """Returns the most memory that it needs. Model sizes that do not fit are left out of a run."""
        return max(cell.memory_bytes() for cell in (*self.fleets(), self.memory_cell()))


@dataclass
class FleetResults:
    cost: Cost
    fleets: list[tuple[Cell, Stretch]]
    sizes: list[tuple[Cell, Stretch | None]]  # None: too large for this machine
    memory: tuple[Cell, Stretch]
    events_per_s: list[float]

    @property
    def largest(self) -> tuple[Cell, Stretch]:
        return self.fleets[-1]


def run(options: FleetOptions, available_bytes: int, say: Callable[[str], None]) -> FleetResults:
    """Measures all cells, within options.memory_bytes(). `say` hears what is being measured."""
    say("what a message, a byte on the wire and a byte of memory cost")
    cost = calibrate(1.5 if options.quick else 3.0, options.megabytes)
    fleets = []
    for cell in options.fleets():
        say(f"{cell.learners} learners, {cell.parameters / 1e6:.3g} M parameters")
        fleets.append((cell, measure(cell)))
    sizes: list[tuple[Cell, Stretch | None]] = []
    for cell in options.sizes():
        fits = cell.memory_bytes() <= available_bytes
        if fits:
            say(f"{cell.learners} learners, {cell.parameters / 1e6:.3g} M parameters")
        sizes.append((cell, measure(cell) if fits else None))
    cell = options.memory_cell()
    say(f"memory of a syncer of {cell.parameters / 1e6:.3g} M parameters")
    memory = (cell, measure(cell))
    say("the virtual cluster")
    events = 100_000 if options.quick else 300_000
    rates = [json.loads(_C_lab.simulate(events, seed, False))["events_per_s_per_core"] for seed in (1, 1001, 2001)]
    return FleetResults(cost, fleets, sizes, memory, rates)


# ---- rows ----


def rows(found: FleetResults) -> list[Row]:
    cell, stretch = found.largest
    return [
        _rounds(cell, stretch),
        _fairness(cell, stretch),
        _tail(cell, stretch),
        _cost(found.cost, cell, stretch),
        _memory(*found.memory),
        _virtual_cluster(found.events_per_s),
    ]


def _rounds(cell: Cell, stretch: Stretch) -> Row:
    """Compares the rate of rounds with `fragments` rounds in `sync_every` steps of the fastest learner."""
    asked = cell.fragments / (cell.sync_every * cell.step_s)
    done = stretch.rounds / stretch.seconds
    text = f"rounds, {cell.learners} learners"
    # Rounds are few and come at fixed times: one more or less falls into the stretch.
    return _row("fleet_rounds", text, done, "1/s", asked, "what the schedule asks for", ">=", 0.85)


def _fairness(cell: Cell, stretch: Stretch) -> Row:
    least, most = min(stretch.merged_shares), max(stretch.merged_shares)
    text = f"least merged share, {cell.learners} learners"
    beside = f"largest share; the slowest step takes {1 + cell.spread:g} times as long"
    return _row("fleet_fairness", text, 100 * least, "%", 100 * most, beside, ">=", 0.75)


def _tail(cell: Cell, stretch: Stretch) -> Row:
    """Compares the slowest contributions with the overlap, after which they are of no use to their round."""
    overlap = 2 * cell.step_s
    late = quantile(stretch.answer_s, 0.99)
    text = f"PULL to contribution, p99, {cell.learners} learners"
    return _row("fleet_tail", text, 1e3 * late, "ms", 1e3 * overlap, "overlap_steps", "<=", 1.0)


def _cost(cost: Cost, cell: Cell, stretch: Stretch) -> Row:
    per_round = stretch.cpu_total_s / max(1, stretch.rounds)
    model = cost.of(cell, stretch) / max(1, stretch.rounds)
    text = f"syncer's CPU time of a round, {cell.learners} learners"
    return _row("fleet_cost", text, 1e3 * per_round, "ms", 1e3 * model, "cost model", "<=", 1.5)


def _memory(cell: Cell, stretch: Stretch) -> Row:
    bound = memory_bound(cell, stretch)
    text = f"syncer's peak memory, {cell.parameters / 1e6:.3g} M parameters, {cell.learners} learners, Nesterov"
    beside = "1.25 x state + rounds open x (learners + 2) x largest fragment"
    peak = stretch.peak_bytes
    return _row("fleet_memory", text, peak / 1e6, "MB", bound / 1e6, beside, "<=", 1.0)


def memory_bound(cell: Cell, stretch: Stretch) -> float:
    state = STATE_BYTES * cell.parameters
    return 1.25 * state + stretch.most_rounds_open * (cell.learners + 2) * cell.fragment_bytes


def _virtual_cluster(rates: list[float]) -> Row:
    ratio = ratios(rates, [_EVENTS_PER_S] * len(rates))
    text, beside = "virtual cluster, a core", "events a second that tests at size need"
    return Row.beside("virtual_cluster", text, statistics.median(rates), "1/s", _EVENTS_PER_S, beside, ratio, ">=", 1.0)


def _row(name: str, text: str, value: float, unit: str, yardstick: float, beside: str, op: Op, goal: float) -> Row:
    """Makes a row from a single measurement."""
    return Row.beside(name, text, value, unit, yardstick, beside, ratios([value], [yardstick]), op, goal)


# ---- tables ----


def quantile(values: list[float], q: float) -> float:
    """Returns the quantile, or NaN without values."""
    return sorted(values)[min(len(values) - 1, int(q * len(values)))] if values else float("nan")


def tables(found: FleetResults) -> str:
    cells = [*found.fleets, *((cell, stretch) for cell, stretch in found.sizes if stretch), found.memory]
    lines = [
        f"{'learners':>8} {'params':>7} {'rounds':>7} {'wire':>7} {'load':>5} {'a round costs the syncer':>25} "
        f"{'memory':>10} {'busiest thread':>20} {'PULL to contribution':>21} {'publish to adoption':>20}",
        f"{'':>8} {'':>7} {'1/s':>7} {'MB/s':>7} {'cores':>5} {'CPU ms (model)':>25} {'peak':>10} "
        f"{'share of a core':>20} {'p50, p99':>21} {'p50, p99':>20}",
    ]
    lines += [_line(found.cost, cell, stretch) for cell, stretch in cells]
    lines += [
        f"{cell.learners:>8} {_millions(cell):>7}  left out: takes {size(cell.memory_bytes())} of memory"
        for cell, stretch in found.sizes
        if not stretch
    ]
    return "\n".join([*lines, "", f"cost model: {found.cost.text()}", *_conclusions(found)])


def _line(cost: Cost, cell: Cell, stretch: Stretch) -> str:
    rounds = max(1, stretch.rounds)
    name, share = stretch.busiest()
    spent = f"{1e3 * stretch.cpu_total_s / rounds:.2f} ({1e3 * cost.of(cell, stretch) / rounds:.2f})"
    answer, adopt = (
        f"{duration(quantile(times, 0.5))}, {duration(quantile(times, 0.99))}"
        for times in (stretch.answer_s, stretch.adopt_s)
    )
    return (
        f"{cell.learners:>8} {_millions(cell):>7} {stretch.rounds / stretch.seconds:>7.2f} "
        f"{stretch.wire_bytes / stretch.seconds / 1e6:>7.0f} {stretch.load_cpu_s / stretch.seconds:>5.2f} {spent:>25} "
        f"{size(stretch.peak_bytes):>10} {f'{name} {share:.3f}':>20} {answer:>21} {adopt:>20}"
    )


def _millions(cell: Cell) -> str:
    return f"{cell.parameters / 1e6:.3g} M"


def _conclusions(found: FleetResults) -> list[str]:
    cell, stretch = found.largest
    name, share = stretch.busiest()
    lines = [
        f"at {cell.learners} learners the thread {name} is the next bottleneck: it is full at {1 / share:.1f} times "
        f"this load, {stretch.wire_bytes / stretch.seconds / share / 1e6:.0f} MB/s on the wire; here the learners take "
        f"{stretch.load_cpu_s / stretch.seconds:.2f} cores and the syncer {stretch.cpu_total_s / stretch.seconds:.2f}"
    ]
    first, least = found.fleets[0]
    if cell.learners > first.learners:
        each = (stretch.peak_bytes - least.peak_bytes) / (cell.learners - first.learners)
        lines.append(f"the syncer's memory grows by {size(each)} with each learner of {_millions(cell)} parameters")
    return lines


def values(found: FleetResults) -> dict[str, Any]:
    """Returns the costs and the cells for the report."""
    return {
        "cost": {"wire_bytes_per_s": found.cost.transport, "memory_bytes_per_s": found.cost.memory,
                 "message_s": found.cost.message_s},
        "cells": [
            _cell_values(found.cost, cell, stretch) for cell, stretch in (*found.fleets, *found.sizes, found.memory)
        ],
    }  # fmt: skip


def _cell_values(cost: Cost, cell: Cell, stretch: Stretch | None) -> dict[str, Any]:
    out: dict[str, Any] = {
        "learners": cell.learners,
        "parameters": cell.parameters,
        "fragments": cell.fragments,
        "needed_bytes": cell.memory_bytes(),
    }
    if stretch is None:
        return out | {"left_out": "too little memory"}
    rounds = max(1, stretch.rounds)
    return out | {
        "rounds_per_s": stretch.rounds / stretch.seconds,
        "members_per_round": stretch.members / rounds,
        "wire_bytes_per_s": stretch.wire_bytes / stretch.seconds,
        "cpu_s_per_round": stretch.cpu_total_s / rounds,
        "model_s_per_round": cost.of(cell, stretch) / rounds,
        "thread_shares": {name: seconds / stretch.seconds for name, seconds in stretch.cpu_s.items()},
        "load_cores": stretch.load_cpu_s / stretch.seconds,
        "peak_bytes": stretch.peak_bytes,
        "resident_bytes": stretch.resident_bytes,
        "memory_bound_bytes": memory_bound(cell, stretch),
        "answer_s": {"p50": quantile(stretch.answer_s, 0.5), "p99": quantile(stretch.answer_s, 0.99)},
        "adopt_s": {"p50": quantile(stretch.adopt_s, 0.5), "p99": quantile(stretch.adopt_s, 0.99)},
        "merged_share": {"least": min(stretch.merged_shares), "most": max(stretch.merged_shares)},
    }
