"""Contributions in fewer bits: what each codec costs."""

from diloco._lab.evidence.table import LOSS, MERGED, Claim, EvidenceRow, EvidenceTable, excess
from diloco._lab.evidence.train import BASE

SOURCES = {"bf16": "this project", "int8": "this project", "int4": "Decoupled DiLoCo, table 10: 0.09 %"}  # by codec
SEEDS = 3
MARGIN = 0.005  # of the loss of f32
OVERWRITE = BASE.but(adopt="overwrite", wire_dtype="f32")


def within(row: str, base: str, text: str, source: str) -> Claim:
    what = f"loss of `{row}` / `{base}` - 1, at most {MARGIN:g}"
    return Claim(text, source, excess(row, base), what, -1.0, MARGIN)


TABLE = EvidenceTable(
    name="codecs",
    title="Codecs",
    intro="Four learners train with H = 24 and 8 fragments. Each row sets the uplink codec, while 1-D tensors and "
    "the downlink use f32. The rows use `overwrite`, or `rebase`, where a learner keeps the encoding error.",
    rows=(
        EvidenceRow("f32", OVERWRITE),
        *(EvidenceRow(codec, OVERWRITE.but(wire_dtype=codec)) for codec in SOURCES),
        *(EvidenceRow(f"{codec}, rebase", BASE.but(wire_dtype=codec)) for codec in ("f32", "int4")),
    ),
    columns=(LOSS, MERGED),
    claims=(
        *(within(codec, "f32", f"{codec} costs at most 0.5 % of the loss", text) for codec, text in SOURCES.items()),
        within(
            "int4, rebase", "f32, rebase", "With rebase int4 costs at most 0.5 % and needs no feedback", "this project"
        ),
    ),
    check="int4",
    seeds=SEEDS,
)
