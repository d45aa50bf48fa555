"""Quality under failures: a data-parallel job and M learners with the same accelerators, for the same time."""

from diloco._tools.evidence.failures import FailureConfig
from diloco._tools.evidence.table import GOODPUT, LOSS, MERGED, Claim, Column, Row, Table, difference, difference_of, of

SOURCE = "Decoupled DiLoCo, section on chaos engineering, Fig. 5 and table 2"
CHIPS = 1.2e6
LEARNERS = (1, 2, 4, 8)

TABLE = Table(
    name="failures",
    title="Failures of 1.2 million chips",
    intro="A fleet of 1.2 million chips, each interrupted once a year: a failure every 26 s. It is one elastic "
    "data-parallel job, or M learners with 1/M of it and 1/M of the batch each; a learner that a failure hits stops as "
    "in [the lab](results/lab.md), and the same chips fail at the same times in every row of a seed. All train for the same "
    "time, 640 steps of a second; together they make 1024 symbols a step when nothing has failed. H = 24, 8 fragments, "
    "rebase, outer SGD with lr 1; one learning rate for all batches.",
    rows=(
        Row("data-parallel, no failures", FailureConfig(0, 0.0)),
        Row("data-parallel, elastic", FailureConfig(0, CHIPS)),
        *(Row(f"M = {m}", FailureConfig(m, CHIPS)) for m in LEARNERS),
        Row("M = 8, no failures", FailureConfig(8, 0.0)),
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
    "[Model quality](results/quality.md) compares the loss with tuned data-parallel training.",
)
