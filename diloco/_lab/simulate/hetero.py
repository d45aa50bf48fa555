"""Learners of two speeds, from Decoupled DiLoCo: what a quorum of all costs, and that grace gives it back."""

from __future__ import annotations

from typing import Any

from diloco._lab.simulate import published
from diloco._lab.simulate.core import run_all
from diloco._lab.simulate.parameters import settings, value
from diloco._lab.simulate.table import PaperTable, compared, largest_difference, within

POINTS = 4.0
LEARNERS = 8
FAST_STEP_S = 1.0
HOURS = 1.0
RULES: dict[str, dict[str, Any]] = {
    "K = 8": {"min_quorum": 8},
    "K = 1": {"min_quorum": 1, "grace": "none"},
    "K = 1 + grace": {"min_quorum": 1},
}


def table_hetero(seed: int, workers: int) -> PaperTable:
    specs = [
        {
            "settings": settings(**rule),
            "learners": [
                {"step_s": FAST_STEP_S * (value("hetero_slower") if i % 2 else 1.0), "jitter": value("jitter")}
                for i in range(LEARNERS)
            ],
            "horizon_s": 3600.0 * HOURS,
            "seed": seed,
        }
        for rule in RULES.values()
    ]
    cells = [
        {
            "system": "decoupled",
            "learners": LEARNERS,
            "rule": name,
            "goodput": 100.0 * result["outer_progress"],
            **compared(100.0 * result["outer_progress"], published.HETERO[name], POINTS),
            "members": result["members"],
            "core_events": result["core_events"],
            "merged_goodput": 100.0 * result["merged_goodput"],
        }
        for name, result in zip(RULES, run_all(specs, workers), strict=True)
    ]
    table = PaperTable(
        "hetero",
        "4 fast learners and 4 that are 18 % slower, every step +-10 %",
        f"the section on heterogeneous learners of {published.DECOUPLED}",
        "Goodput: advance of the syncer's clock T_K over the fastest learner's steps, in percent; nobody waits",
        tuple(RULES),
        [("goodput", cells)],
    )
    table.checks = [within("largest difference", largest_difference(cells), POINTS, "points")]
    members = ", ".join(f"{cell['members']:.1f} with {cell['rule']}" for cell in cells)
    table.notes = [f"Learners in a merge: {members}."]
    return table
