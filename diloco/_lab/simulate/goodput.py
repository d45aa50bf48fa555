"""Table 1a of Decoupled DiLoCo: goodput under failures, with 150 thousand to 2.4 million chips."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from diloco._lab.simulate import published
from diloco._lab.simulate.core import Spec, goodput, percents, run_all
from diloco._lab.simulate.parameters import failures, settings, value
from diloco._lab.simulate.table import (
    Cell,
    PaperTable,
    TableCheck,
    compared,
    largest_difference,
    mean_difference,
    within,
)

POINTS, MEAN_POINTS = 5.0, 1.5  # percent points: of a cell, and of all of them on average
LEAST_HOURS, LEAST_FAILURES = 4.0, 100.0
LEARNER_HOURS = 32.0  # few learners are simulated for longer, so that all cells are about as certain
OF_THE_FLEET = "Percent of what the fleet would do without failures"


def hours_of(chips: float, learners: int) -> float:
    """Returns the hours to simulate, which cover at least 4 h, 100 failures and 32 h of learners."""
    failures_per_h = 3600.0 * chips / value("mtbi_chip_s") * 0.9  # some of the time nothing trains
    return max(LEAST_HOURS, 1.2 * LEAST_FAILURES / failures_per_h, LEARNER_HOURS / learners)


def seed_of(seed: int, chips: float, learners: int, learner: int) -> int:
    return ((seed * 1_000_003 + int(chips)) * 101 + learners) * 1009 + learner


def decoupled_spec(chips: float, learners: int, seed: int, hours: float, quorum: int = 1) -> Spec:
    return {
        "settings": settings(min_quorum=quorum),
        "learners": [
            {
                "step_s": value("step_s"),
                "jitter": value("jitter"),
                "failures": failures(chips / learners),
                "seed": seed_of(seed, chips, learners, i),
            }
            for i in range(learners)
        ],
        "horizon_s": 3600.0 * hours,
        "seed": seed,
    }


def data_parallel(chips: float, elastic: bool, seed: int, hours: float) -> dict[str, Any]:
    own_seed = seed_of(seed, chips, 1, 0 if elastic else 1)
    return goodput(failures(chips, elastic=elastic), 3600.0 * hours, own_seed)


def closed_form(chips: float, learners: int, hours: float, **more: Any) -> float:
    """Returns the goodput of the closed form in percent."""
    return 100.0 * float(goodput(failures(chips / learners, **more), 3600.0 * hours)["closed_form"])


Rows = Mapping[tuple[str, int], Sequence[tuple[int, float]]]  # (system, learners): (chips, the paper's value)


def cells(rows: Rows, seed: int, workers: int) -> list[list[Cell]]:
    """Simulates a table's cells, and returns them by row."""
    wanted = [(system, m, chips, paper) for (system, m), row in rows.items() for chips, paper in row]
    specs = {
        (m, chips): decoupled_spec(chips, m, seed, hours_of(chips, m))
        for system, m, chips, _ in wanted
        if system == "decoupled"
    }
    results = dict(zip(specs, run_all(list(specs.values()), workers), strict=True))

    def cell_of(system: str, m: int, chips: int, paper: float) -> Cell:
        hours = hours_of(chips, m)
        result = results[m, chips] if system == "decoupled" else data_parallel(chips, system == "elastic", seed, hours)
        percent = 100.0 * result["goodput"]
        cell: Cell = {
            "system": system,
            "learners": m,
            "chips": chips,
            "goodput": percent,
            **compared(percent, paper, POINTS),
            "closed_form": closed_form(chips, m, hours, elastic=system != "non_elastic"),
            "uptime": 100.0 * result["uptime" if system == "decoupled" else "training"],
            "hours": hours,
            "failures": result["failures"],
        }
        if system == "decoupled":
            cell |= percents(result, "merged_goodput", "outer_progress")
            cell |= {key: result[key] for key in ("core_events", "merges", "members")}
        return cell

    return [[cell_of(system, m, chips, paper) for chips, paper in row] for (system, m), row in rows.items()]


def name_of(system: str, learners: int) -> str:
    return {"non_elastic": "data-parallel, not elastic", "elastic": "data-parallel, elastic"}.get(
        system, f"M = {learners}"
    )


def chips_text(chips: float) -> str:
    return f"{chips / 1e6:g}M" if chips >= 1e6 else f"{chips / 1e3:g}k"


def sums(table: PaperTable) -> list[TableCheck]:
    cells = table.cells
    failed = sum(not cell["pass"] for cell in cells)
    return [
        TableCheck(f"{len(cells) - failed} of {len(cells)} cells within {POINTS:g} points", failed == 0),
        within("largest difference", largest_difference(cells), POINTS, "points"),
        within("mean absolute difference", mean_difference(cells), MEAN_POINTS, "points"),
    ]


def long_enough(table: PaperTable) -> TableCheck:
    hours, drawn = (min(cell[key] for cell in table.cells) for key in ("hours", "failures"))
    return TableCheck(
        f"every cell has at least {hours:g} h and {drawn} failures, wanted {LEAST_HOURS:g} and {LEAST_FAILURES:g}",
        hours >= LEAST_HOURS and drawn >= LEAST_FAILURES,
    )


def table_1a(seed: int, workers: int) -> PaperTable:
    rows = {key: tuple(zip(published.CHIPS, row, strict=True)) for key, row in published.TABLE_1A.items()}
    named = [(name_of(*key), row) for key, row in zip(rows, cells(rows, seed, workers), strict=True)]
    columns = tuple(map(chips_text, published.CHIPS))
    table = PaperTable(
        "1a", "Goodput under failures", f"table 1a of {published.DECOUPLED}", OF_THE_FLEET, columns, named
    )
    closed = max(abs(cell["closed_form"] - cell["goodput"]) for cell in table.cells)
    lag = max(cell["goodput"] - cell["merged_goodput"] for cell in table.cells if "merged_goodput" in cell)
    table.checks = [
        *sums(table),
        long_enough(table),
        within("the closed form is nowhere further from the sample than", closed, 3.0, "points"),
        within("the core has merged all of the work but", lag, 1.0, "points of goodput"),
        *controls(table, seed, workers),
        rule_of_thumb(table),
    ]
    table.notes = [core_sentence(table), outer_progress_sentence(table)]
    return table


def outer_progress_sentence(table: PaperTable) -> str:
    least = min((cell for cell in table.cells if "outer_progress" in cell), key=lambda cell: cell["outer_progress"])
    where = f"{name_of(least['system'], least['learners'])} at {chips_text(least['chips'])} chips"
    return (
        f"Outer progress is {least['outer_progress']:.0f} % or more of the fastest learner's steps, least with {where}."
    )


def core_sentence(table: PaperTable) -> str:
    driven = [cell for cell in table.cells if "core_events" in cell]
    events = sum(cell["core_events"] for cell in driven) / 1e6
    hours = sum(cell["hours"] for cell in driven)
    return f"{len(driven)} cells are run by the production cores: {events:.1f} million events in {hours:.0f} virtual h"


def rule_of_thumb(table: PaperTable) -> TableCheck:
    """Checks that the goodput of M learners on N chips is about that of one elastic job on N / M chips."""
    one = {cell["chips"]: cell["goodput"] for cell in table.cells if cell["system"] == "elastic"}
    gaps = [
        abs(cell["goodput"] - one[cell["chips"] // cell["learners"]])
        for cell in table.cells
        if cell["system"] == "decoupled" and cell["chips"] // cell["learners"] in one
    ]
    return within("goodput of M learners on N chips and of one on N / M differ by", max(gaps), POINTS, "points")


CONTROL_LEARNERS = 8
CONTROL_CHIPS = (1_200_000, 2_400_000)


def controls(table: PaperTable, seed: int, workers: int) -> list[TableCheck]:
    """Checks that a quorum of all learners changes the results, and so do slices that do not come back."""
    checks = []
    specs = [decoupled_spec(chips, CONTROL_LEARNERS, seed, LEAST_HOURS, CONTROL_LEARNERS) for chips in CONTROL_CHIPS]
    table.more["quorum_of_all"] = []
    for chips, result in zip(CONTROL_CHIPS, run_all(specs, workers), strict=True):
        one = next(c for c in table.cells if c["learners"] == CONTROL_LEARNERS and c["chips"] == chips)
        progress = 100.0 * result["outer_progress"]
        table.more["quorum_of_all"].append(
            {"learners": CONTROL_LEARNERS, "chips": chips, "min_quorum": CONTROL_LEARNERS, "outer_progress": progress}
        )
        checks.append(
            TableCheck(
                f"control: K = M = {CONTROL_LEARNERS} at {chips_text(chips)} chips lowers outer progress from "
                f"{one['outer_progress']:.0f} % to {progress:.0f} %",
                progress < one["outer_progress"] - POINTS,
            )
        )
    gone = [without_returns(cell, seed) for cell in table.cells if cell["system"] != "non_elastic"]
    broken = sum(not cell["pass"] for cell in gone)
    table.more["without_returns"] = gone
    checks.append(
        TableCheck(
            f"control: if slices never come back, {broken} of {len(gone)} cells are more than {POINTS:g} points off "
            f"(mean {mean_difference(gone):.1f})",
            broken > 0 and mean_difference(gone) > MEAN_POINTS,
        )
    )
    return checks


def without_returns(cell: Cell, seed: int) -> Cell:
    chips, m, hours = cell["chips"], cell["learners"], cell["hours"]
    each = failures(chips / m, returns=False)
    goodputs = [goodput(each, 3600.0 * hours, seed_of(seed, chips, m, i))["goodput"] for i in range(m)]
    percent = 100.0 * sum(goodputs) / m
    return {
        "system": cell["system"],
        "learners": m,
        "chips": chips,
        "goodput": percent,
        **compared(percent, cell["paper"], POINTS),
    }
