"""Quality under failures: a data-parallel job and M learners with the same accelerators, for the same time."""

from diloco._lab.evidence.failures import FailureConfig
from diloco._lab.evidence.table import (
    GOODPUT,
    LOSS,
    MERGED,
    Claim,
    Column,
    EvidenceRow,
    EvidenceTable,
    difference,
    difference_of,
    of,
)

SOURCE = "Decoupled DiLoCo, section on chaos engineering, Fig. 5 and table 2"
CHIPS = 1.2e6
LEARNERS = (1, 2, 4, 8)

TABLE = EvidenceTable(
    name="failures",
    title="Failures of 1.2 million chips",
    intro="Each of 1.2 million chips is interrupted once a year, which gives a failure every 26 s. They form one "
    "elastic data-parallel job, or M learners with 1/M of the chips and of the batch each. A failure pauses a "
    "learner as in [the lab](lab.md), and all rows of a seed have the same failures. All train for 640 "
    "steps of one second, at 1024 symbols per step in total, with H = 24, 8 fragments, `rebase`, outer SGD at "
    "rate 1, and one inner learning rate.",
    rows=(
        EvidenceRow("data-parallel, no failures", FailureConfig(0, 0.0)),
        EvidenceRow("data-parallel, elastic", FailureConfig(0, CHIPS)),
        *(EvidenceRow(f"M = {m}", FailureConfig(m, CHIPS)) for m in LEARNERS),
        EvidenceRow("M = 8, no failures", FailureConfig(8, 0.0)),
    ),
    columns=(GOODPUT, LOSS, Column("loss_half", "loss at half of the tokens"), MERGED),
    claims=(
        *(
            Claim(
                f"M = {more} has a higher goodput than M = {fewer}",
                SOURCE,
                difference(f"M = {more}", f"M = {fewer}", "goodput"),
                f"goodput of `M = {more}` - `M = {fewer}`",
            )
            for fewer, more in ((1, 2), (2, 4), (4, 8))
        ),
        Claim(
            "M = 8 keeps most of the fleet busy",
            f"{SOURCE}: 88 %",
            of("M = 8", "goodput"),
            "goodput, within 83 % and 93 %",
            0.83,
            0.93,
            fitted=True,
        ),
        Claim(
            "Failures cost M = 8 less than they cost data-parallel",
            "this project's reading of Fig. 5",
            difference_of(
                difference("data-parallel, elastic", "data-parallel, no failures"),
                difference("M = 8", "M = 8, no failures"),
            ),
            "(loss with - without failures) of data-parallel, minus the same of M = 8",
        ),
    ),
    check="M = 8",
    curve_at=(100.0, 200.0, 300.0, 400.0, 500.0, 600.0, 640.0),
    notes="The paper's figures are task averages of a model of 5 billion parameters after a trillion tokens. The "
    "learning rate is not tuned to the batch, 8 times as large for a data-parallel job as for a learner of M = 8. "
    "[Model quality](quality.md) compares the loss with tuned data-parallel training.",
)
