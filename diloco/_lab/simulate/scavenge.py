"""Compute that is lent while others do not need it: what a data-parallel job and a decoupled one make of it.

A run trains a fixed number of tokens, the first half with 4 learners' worth of chips and the second with `extra`
more. The extra chips come and go, a slice at a time, once in `scavenged_churn_s` for chips worth one learner. The
data-parallel job gathers changes for `scavenged_gather_s` and then stops as a whole for downscale_s + upscale_s.
Decoupled, only the extra learner that a change hits stops.
"""

from __future__ import annotations

import random
from itertools import pairwise

from diloco._lab.simulate import published
from diloco._lab.simulate.core import goodput, run_all
from diloco._lab.simulate.parameters import settings, value
from diloco._lab.simulate.table import Cell, PaperTable, TableCheck, compared, largest_difference

WITHIN = 0.1
LEARNERS = 4
STEP_S = 1.0
STEPS = 4000  # of each of 4 learners alone


def stop_s() -> float:
    return value("downscale_s") + value("upscale_s")


def data_parallel_sampled(extra: float, seed: int) -> float:
    """Samples the time of the run, relative to that without extra compute."""
    share = value("scavenged_tokens")
    if extra == 0.0:
        return 1.0
    dice = random.Random(seed * 1000 + round(100 * extra))
    every_s = value("scavenged_churn_s") / (LEARNERS * extra)
    left = share * STEPS * STEP_S / (1.0 + extra)  # seconds of training
    now = 0.0
    while left > 0.0:
        trains = dice.expovariate(1.0 / every_s) + value("scavenged_gather_s")
        now += min(trains, left) + (stop_s() if trains < left else 0.0)
        left -= trains
    return (1.0 - share) + now / (STEPS * STEP_S)


def data_parallel_closed(extra: float) -> float:
    share = value("scavenged_tokens")
    if extra == 0.0:
        return 1.0
    trains = value("scavenged_churn_s") / (LEARNERS * extra) + value("scavenged_gather_s")
    return (1.0 - share) + share / (1.0 + extra) * (trains + stop_s()) / trains


def decoupled_closed(extra: float) -> float:
    share = value("scavenged_tokens")
    trains: float = goodput(churn(), STEPS * STEP_S)["closed_form_training"]
    return (1.0 - share) + share / (1.0 + extra * trains)


def churn() -> dict[str, float]:
    """Returns an extra learner's failure model, with the names of csrc/diloco/lab/failures.h.

    Each change concerns one slice, so only the quotient of chips and MTBI matters.
    """
    stops = {name: value(name) for name in ("downscale_s", "upscale_s")}
    mtbi = 256.0 * value("scavenged_churn_s")
    return {"chips": 256.0, "mtbi_chip_s": mtbi, "slice_chips": 1.0, **stops, "repair_s": 2.0 * stop_s()}


def decoupled_spec(extra: float, seed: int) -> dict[str, object]:
    """Describes a run on the real core, whose extra learners join when half of the tokens are done."""
    join_s = (1.0 - value("scavenged_tokens")) * STEPS * STEP_S
    pace = {"step_s": STEP_S, "jitter": value("jitter")}
    lent = {**pace, "from_s": join_s, "failures": churn()}
    more = [{**lent, "seed": seed * 1000 + i} for i in range(round(LEARNERS * extra))]
    return {
        "settings": settings(min_quorum=1),
        "learners": [*[pace] * LEARNERS, *more],
        "horizon_s": 1.05 * STEPS * STEP_S,
        "seed": seed,
        "token_budget": float(LEARNERS * STEPS),
    }


def table_scavenge(seed: int, workers: int) -> PaperTable:
    extras = published.SCAVENGE_EXTRA
    runs = run_all([decoupled_spec(extra, seed) for extra in extras], workers)
    rows: list[tuple[str, list[Cell]]] = []
    for system, name in (("elastic", "data-parallel, elastic"), ("decoupled", "decoupled")):
        cells = []
        for place, extra in enumerate(extras):
            if system == "elastic":
                ours, closed = data_parallel_sampled(extra, seed), data_parallel_closed(extra)
            else:
                ours, closed = runs[place]["budget_s"] / runs[0]["budget_s"], decoupled_closed(extra)
            cell = {
                "system": system,
                "learners": LEARNERS if system == "decoupled" else 1,
                "extra": extra,
                "time": ours,
            }
            cells.append({**cell, "closed_form": closed, **compared(ours, published.SCAVENGE[system][place], WITHIN)})
            if system == "decoupled":
                cells[-1]["core_events"] = runs[place]["core_events"]
        rows.append((name, cells))
    table = PaperTable(
        "scavenge",
        "Extra compute that comes and goes, beside 4 learners",
        f"the section on scavenging of {published.DECOUPLED}",
        "Training time relative to that without extra compute",
        tuple(f"+{100 * extra:.0f} %" for extra in extras),
        rows,
    )
    elastic, decoupled = ([cell["time"] for cell in cells] for _, cells in rows)
    largest = largest_difference(table.cells)
    table.checks = [
        TableCheck(f"largest difference {largest:.3f}, at most {WITHIN:g}", largest <= WITHIN),
        TableCheck(
            "decoupled: more compute is always less time",
            all(a > b for a, b in pairwise(decoupled)),
        ),
        TableCheck("data-parallel: +25 % and +50 % make it slower", elastic[1] > 1.0 and elastic[2] > 1.0),
        TableCheck(
            "decoupled is faster wherever there is extra compute",
            all(d < e for d, e in zip(decoupled[1:], elastic[1:], strict=True)),
        ),
    ]
    return table
