"""Contributions in fewer bits: what each codec costs, and what error feedback gives back."""

from diloco._lab.evidence.table import LOSS, MERGED, Claim, EvidenceRow, EvidenceTable, Quantity, Results, excess
from diloco._lab.evidence.train import BASE

CODECS = ("bf16", "int8", "int4", "e3m0", "int2", "sign1", "topk")
REBASED = ("int4", "int2", "sign1")
NEED_FEEDBACK = ("int2", "sign1", "topk")
SEEDS = 3
MARGIN = 0.005  # of the loss of f32
OVERWRITE = BASE.but(adopt="overwrite", wire_dtype="f32")


def feedback(codec: str) -> str:
    return f"{codec}, feedback"


def rebase(codec: str) -> str:
    return f"{codec}, rebase"


def regained(codec: str) -> Quantity:
    """Returns a quantity that is positive if error feedback regains over half of the codec's loss against f32."""

    def quantity(results: Results) -> list[float]:
        without, with_it = excess(codec, "f32")(results), excess(feedback(codec), "f32")(results)
        return [before / 2 - after for before, after in zip(without, with_it, strict=True)]

    return quantity


def within(row: str, base: str, text: str, source: str) -> Claim:
    what = f"loss of `{row}` / `{base}` - 1, at most {MARGIN:g}"
    return Claim(text, source, excess(row, base), what, -1.0, MARGIN)


def worse(codec: str, source: str) -> Claim:
    text = f"{codec} without feedback is visibly worse than f32"
    what = f"loss of `{codec}` / `f32` - 1, above {MARGIN:g}"
    return Claim(text, source, excess(codec, "f32"), what, MARGIN)


TABLE = EvidenceTable(
    name="codecs",
    title="Codecs",
    intro="Four learners train with H = 24 and 8 fragments. Each row sets the uplink codec, while 1-D tensors and "
    "the downlink use f32. The rows use `overwrite`, with and without error feedback, or `rebase`, where a "
    "learner keeps the encoding error.",
    rows=(
        EvidenceRow("f32", OVERWRITE),
        *(EvidenceRow(codec, OVERWRITE.but(wire_dtype=codec)) for codec in CODECS),
        *(
            EvidenceRow(feedback(codec), OVERWRITE.but(wire_dtype=codec, error_feedback=True))
            for codec in NEED_FEEDBACK
        ),
        EvidenceRow(rebase("f32"), BASE.but(wire_dtype="f32")),
        *(EvidenceRow(rebase(codec), BASE.but(wire_dtype=codec)) for codec in REBASED),
    ),
    columns=(LOSS, MERGED),
    claims=(
        *(
            within(codec, "f32", f"{codec} costs at most 0.5 % of the loss", source)
            for codec, source in (
                ("bf16", "this project"),
                ("int8", "this project"),
                ("int4", "Decoupled DiLoCo, table 10: 0.09 %"),
                ("e3m0", "Streaming DiLoCo: FP4 loses nothing"),
            )
        ),
        worse("int2", "Decoupled DiLoCo, table 10: 32 %"),
        worse("sign1", "Decoupled DiLoCo, table 10: 83 %"),
        worse("topk", "Streaming DiLoCo: zeroing values is clearly worse"),
        *(
            within(feedback(codec), "f32", f"{codec} with feedback costs at most 0.5 % of the loss", source)
            for codec, source in (("int2", "MuLoCo"), ("sign1", "this project"), ("topk", "this project"))
        ),
        *(
            Claim(
                f"Feedback takes away most of what {codec} costs",
                "this project",
                regained(codec),
                f"(loss of `{codec}` / `f32` - 1) / 2 - (loss of `{feedback(codec)}` / `f32` - 1)",
            )
            for codec in NEED_FEEDBACK
        ),
        *(
            within(
                rebase(codec),
                rebase("f32"),
                f"With rebase {codec} costs at most 0.5 % and needs no feedback",
                "this project",
            )
            for codec in REBASED
        ),
    ),
    check="int2, feedback",
    seeds=SEEDS,
    notes="`int2` is better here than the paper's 2 bits because its levels follow the mean size of a group, not its "
    "largest element. `topk` sends 3 % of the elements of a contribution, and a fragment is synced 27 times in these "
    "runs: with feedback much of the work still waits in residuals when they end. These rows do not test SparseLoCo, "
    "which also divides each value by the number of learners that sent it, and decays the residual by 0.95.",
)
