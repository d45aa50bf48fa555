"""What a learner keeps of its work when a fragment arrives; what travels together; where deltas are anchored."""

from diloco._lab.evidence.table import LOSS, MERGED, Claim, Column, EvidenceRow, EvidenceTable, difference, lower, same
from diloco._lab.evidence.train import BASE

UNEQUAL = BASE.but(speeds=(1.0, 1.05, 1.18, 3.0))

ADOPT = EvidenceTable(
    name="adopt",
    title="Overwrite, blend, rebase",
    intro="Four learners take 1, 1.05, 1.18 and 3 s per step, ±5 %, with H = 24 and 8 fragments.",
    rows=tuple(EvidenceRow(adopt, UNEQUAL.but(adopt=adopt)) for adopt in ("overwrite", "blend", "rebase")),
    columns=(LOSS, MERGED, Column("least_merged", "tokens merged of the worst learner", 1, percent=True)),
    claims=(
        Claim(
            "Rebase merges more of the work than overwrite",
            "this project",
            difference("rebase", "overwrite", "merged"),
            "share merged with rebase - with overwrite",
        ),
        lower("rebase", "overwrite", "Rebase gives a lower loss than overwrite", "this project"),
        lower("rebase", "blend", "Rebase gives a lower loss than blend", "this project"),
        lower("overwrite", "blend", "Overwrite gives a lower loss than blend", "Decoupled DiLoCo, appendix D.1"),
    ),
    check="rebase",
)

SCHEMES = ("layer", "strided", "tensor", "balanced")
TABLE_7 = "Decoupled DiLoCo, table 7"
FRAGMENTS = EvidenceTable(
    name="fragments",
    title="Fragment schemes",
    intro="Four equal learners train with H = 24, and 24 tensors in 8 fragments. The largest fragment sets the peak "
    "of the traffic.",
    rows=tuple(EvidenceRow(scheme, BASE.but(fragmenter=scheme)) for scheme in SCHEMES),
    columns=(LOSS, Column("largest_fragment", "elements of the largest fragment", 0)),
    claims=(
        *(
            same(scheme, "balanced", 0.02, f"`{scheme}` is as good as `balanced`", source)
            for scheme, source in (("layer", "this project"), ("strided", TABLE_7), ("tensor", TABLE_7))
        ),
        Claim(
            "Peak bytes: strided above tensor",
            TABLE_7,
            difference("strided", "tensor", "largest_fragment"),
            "elements of the largest fragment, strided - tensor, at least 1",
            1.0,
        ),
        Claim(
            "Peak bytes: tensor above balanced",
            TABLE_7,
            difference("tensor", "balanced", "largest_fragment"),
            "elements of the largest fragment, tensor - balanced, at least 1",
            1.0,
        ),
    ),
    check="layer",
    notes="The paper deals whole layers out in turn (appendix C), so its layer fragments are our `strided`. Our "
    "`layer` takes consecutive tensors, and can split between any two. `tensor` and `strided` both put two large "
    "matrices into one fragment here, so their peaks differ by only 1 %.",
)

STALE = UNEQUAL.but(delay_s=1.0)
ANCHORS = tuple(
    EvidenceRow(f"{anchor}, {adopt}", STALE.but(anchor=anchor, adopt=adopt))
    for adopt in ("overwrite", "rebase")
    for anchor in ("syncer", "learner")
)
ANCHOR = EvidenceTable(
    name="anchor",
    title="Anchor of the outer gradient, with stale learners",
    intro="Four learners have unequal speeds and every message takes 1 s, so contributions start from outdated "
    "versions. With `syncer`, as in the paper, the pseudo-gradient is relative to the newest version. With "
    "`learner`, it is relative to the version that the learner adopted.",
    rows=ANCHORS,
    columns=(LOSS, MERGED),
    claims=(
        lower(
            "learner, overwrite",
            "syncer, overwrite",
            "The learner's anchor is better when learners are stale (overwrite)",
            "this project",
        ),
        lower(
            "learner, rebase",
            "syncer, rebase",
            "The learner's anchor is better when learners are stale (rebase)",
            "this project",
        ),
    ),
    check="learner, rebase",
)
