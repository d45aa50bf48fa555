"""The findings of DiLoCo 2023, in small: lockstep, one fragment, tau = 0, weighted mean, unless a row says more."""

from diloco._lab.evidence.table import LOSS, Claim, Column, EvidenceRow, EvidenceTable, difference, lower, ratio, same
from diloco._lab.evidence.train import CLASSIC_BASE, STEPS, Action, Config, speeds

SOURCE = "DiLoCo 2023"
NESTEROV = CLASSIC_BASE.but(outer_optimizer="nesterov", outer_lr=0.7, outer_momentum=0.9)
NUMBERS = (2, 4, 8)

# Learners that come, go or are cut off: in lockstep everybody would wait for them.
FREE = CLASSIC_BASE.but(mode="decoupled", overlap_steps=2, jitter=0.05, grace="fixed", grace_s=1.0)
FIFTHS, HALF = tuple(STEPS * i / 5 for i in range(5)), STEPS / 2


def kills(*moments: float) -> tuple[Action, ...]:
    """Returns actions that kill learner 1 at the first moment, learner 2 at the second, and so on."""
    return tuple((moment, "kill", learner) for learner, moment in enumerate(moments, start=1))


COMPUTE: dict[str, Config] = {
    "3 learners": FREE.but(speeds=speeds(3)),
    "2, then 4": FREE.but(speeds=speeds(4), starts=(0.0, 0.0, HALF, HALF)),
    "4, then 2": FREE.but(speeds=speeds(4), script=((HALF, "kill", 2), (HALF, "kill", 3))),
    "1 to 5": FREE.but(speeds=speeds(5), starts=FIFTHS),
    "5 to 1": FREE.but(speeds=speeds(5), script=kills(*reversed(FIFTHS[1:]))),
}
MISSES = {f"missed {share:.0%}": FREE.but(miss=share, iid=False) for share in (0.0, 0.1, 0.3, 0.5)}
SHARES = {
    f"M = {m}, {kind}": CLASSIC_BASE.but(speeds=speeds(m), iid=kind == "iid")
    for kind in ("iid", "not iid")
    for m in NUMBERS
}
OUTER = {
    "nesterov 0.7 / 0.9": NESTEROV,
    "adam 0.9, lr 0.1": CLASSIC_BASE.but(outer_optimizer="adam", outer_momentum=0.9, outer_lr=0.1),
}
ALONE = {
    "one learner, nesterov": NESTEROV.but(speeds=speeds(1)),
    "one learner, no DiLoCo": Config(plain=True),
}
START = {"pretrained 25 %": NESTEROV.but(pretrain=STEPS // 4)}


TABLE = EvidenceTable(
    name="classic",
    title="Classic DiLoCo",
    intro="Unless a row says otherwise, four learners train for 40 rounds with H = 16 and plain averaging. In rows "
    "such as `2, then 4`, learners start or are killed during the run, and the total compute is that of three "
    "learners. In the rows with missed rounds, the data is not iid, and each learner is disconnected with the "
    "given probability from 1.5 s before a round to 3 s after it. Its update is then merged in the next round. "
    "Both kinds of row run decoupled, with tau = 2 and 1 s of grace, because lockstep would block.",
    rows=tuple(
        EvidenceRow(name, config) for name, config in (SHARES | OUTER | ALONE | COMPUTE | MISSES | START).items()
    ),
    columns=(
        LOSS,
        Column("members", "members of a round", 2),
        Column("cosine", "cosine of outer gradients"),
        Column("shrink", "norm of their mean / mean norm"),
    ),
    claims=(
        lower("nesterov 0.7 / 0.9", "M = 4, iid", "1. Nesterov is better than averaging", SOURCE),
        lower("nesterov 0.7 / 0.9", "adam 0.9, lr 0.1", "1. Nesterov is better than Adam", SOURCE),
        same("M = 4, not iid", "M = 4, iid", 0.03, "3. Data that is not iid ends where iid data does", SOURCE),
        lower(
            "one learner, nesterov", "one learner, no DiLoCo", "4. One learner with outer Nesterov beats none", SOURCE
        ),
        *(
            same(name, "3 learners", 0.03, f"5. Only the total compute counts: `{name}` learners", SOURCE)
            for name in list(COMPUTE)[1:]
        ),
        same("missed 10%", "missed 0%", 0.03, "6. 10 % of missed rounds cost little", SOURCE),
        same("missed 30%", "missed 0%", 0.03, "6. 30 % of missed rounds cost little", SOURCE),
        Claim(
            "6. 50 % of missed rounds cost about 2 % (perplexity, not iid), at most 5 %",
            SOURCE,
            difference("missed 50%", "missed 0%"),
            "difference of the losses, at most 0.05",
            -1.0,
            0.05,
        ),
        Claim(
            "7. Starting from scratch costs little over a pretrained start",
            f"{SOURCE}: about 0.1 perplexity of 15",
            difference("nesterov 0.7 / 0.9", "pretrained 25 %"),
            "loss from scratch - pretrained, at most 0.03",
            -1.0,
            0.03,
        ),
        Claim(
            "9. Outer gradients are less alike with data that is not iid",
            SOURCE,
            difference("M = 4, iid", "M = 4, not iid", "cosine"),
            "cosine iid - not iid",
        ),
        Claim(
            "9. and with more learners",
            SOURCE,
            difference("M = 2, iid", "M = 8, iid", "cosine"),
            "cosine at M = 2 - at M = 8",
        ),
        Claim(
            "9. The norm of their mean falls like 1/√M",
            SOURCE,
            ratio("M = 8, not iid", "M = 2, not iid", "shrink"),
            "not iid, M = 8 / M = 2, within 0.4 and 0.6 (orthogonal: 0.5)",
            0.4,
            0.6,
        ),
    ),
    check="M = 4, iid",
    notes="The degradation with H is tested under 'Steps between two rounds'. Two claims of the paper are not "
    "tested: synchronising the inner optimizer's state, and decaying the outer learning rate. A single "
    "learner's pseudo-gradients agree from round to round, so momentum 0.9 with rate 0.7 reaches a gain of 7, "
    "and 40 rounds are too few for that.",
)
