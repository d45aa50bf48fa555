"""Goodput, scavenging and bandwidth of the lab beside the papers, with intervals over seeds."""

from diloco._lab.evidence.lab import rows
from diloco._lab.evidence.table import GOODPUT, Claim, Column, EvidenceRow, EvidenceTable, difference, of
from diloco._lab.simulate import published

SOURCE = published.DECOUPLED
POINTS = 0.05


def near(row: str, paper: float, source: str) -> Claim:
    return Claim(
        f"Goodput of `{row}` is {100 * paper:.0f} %",
        source,
        of(row, "goodput"),
        f"goodput, within {100 * POINTS:.0f} points",
        paper - POINTS,
        paper + POINTS,
        fitted=True,
    )


def scavenged(name: str, extra: float, paper: float) -> Claim:
    row = f"{name}, +{100 * extra:.0f} %"
    return Claim(
        f"With `{row}` of compute a run takes {paper:.2f} of the time",
        f"{SOURCE}, scavenging",
        of(row, "time"),
        "relative time, within 0.1",
        paper - 0.1,
        paper + 0.1,
        fitted=True,
    )


CLAIMS = (
    near("data-parallel, not elastic, 1.2M chips", 0.27, f"{SOURCE}, table 1a"),
    near("data-parallel, elastic, 1.2M chips", 0.58, f"{SOURCE}, table 1a"),
    *(
        near(f"M = {m}, 1.2M chips", paper / 100.0, f"{SOURCE}, tables 1a and 11")
        for m, paper in published.TABLE_11.items()
    ),
    near("M = 4, 2.4M chips", 0.73, f"{SOURCE}, table 1a"),
    Claim(
        "With 4 learners or more some learner always trains, at 2.4 million chips",
        f"{SOURCE}, table 1b: 99 %",
        of("M = 4, 2.4M chips", "uptime"),
        "uptime, at least 99 %",
        0.99,
        1.0,
    ),
    Claim(
        "A quorum of all is held up by those that stop",
        "this project: a control of the model",
        difference("M = 8, 1.2M chips", "M = 8, K = 8, 1.2M chips", "outer_progress"),
        "outer progress with K = 1, minus with K = 8",
        0.02,
    ),
    Claim(
        "Slices that never come back change the figures",
        "this project: a control of the model",
        difference("M = 8, no returns, 1.2M chips", "M = 8, 1.2M chips", "goodput"),
        "goodput without returns, minus with them: nobody stops to take them up",
        0.02,
    ),
    *(
        scavenged(name, extra, published.SCAVENGE[system][published.SCAVENGE_EXTRA.index(extra)])
        for system, name in (("elastic", "data-parallel"), ("decoupled", "decoupled"))
        for extra in (0.25, 1.0, 3.0)
    ),
    *(
        Claim(
            f"Bandwidth for a compute utilisation: {name}",
            paper,
            of(f"bandwidth, {name}", "cells"),
            "share of the cells within one step of the grid, at least 90 %",
            0.9,
            1.0,
            fitted=paper == published.STREAMING,
        )
        for name, paper in (
            ("Streaming DiLoCo", published.STREAMING),
            ("scaling laws", published.SCALING),
            ("eager updates", published.EAGER),
        )
    ),
)

TABLE = EvidenceTable(
    name="lab",
    title="Goodput, scavenging, bandwidth",
    intro="This table compares the models of [the lab](lab.md) with the papers' figures. Failures and step "
    "times are sampled, and the production cores merge in simulated time without training. `diloco simulate "
    "table` prints the whole tables.",
    rows=tuple(EvidenceRow(name, config) for name, config in rows().items()),
    columns=(
        GOODPUT,
        Column("merged_goodput", "merged", 1, percent=True),
        Column("uptime", "uptime", 2, percent=True),
        Column("outer_progress", "outer progress", 1, percent=True),
        Column("time", "relative time"),
        Column("cells", "cells within a step", 0, percent=True),
    ),
    claims=CLAIMS,
    check="M = 4, 2.4M chips",
    rows_shown=False,
    notes="The other claims rest on the same [fitted parameters](lab.md#parameters). The bandwidth model has one "
    "fitted number, and the claim for Streaming DiLoCo also holds without it. "
    "The table of eager updates [cannot be reproduced](lab.md#bandwidth) by a model in which H alone "
    "sets the traffic.",
)
