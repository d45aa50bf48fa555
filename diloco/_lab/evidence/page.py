"""evidence.md from the report: nothing else goes into it, so that the check can write it again and compare."""

from __future__ import annotations

import math
import re
from collections import Counter
from typing import Any

from diloco._base.errors import counted
from diloco._lab.evidence.stats import CONTRADICTED, NOT_RESOLVED, REPRODUCED
from diloco._lab.evidence.table import EvidenceTable

MARK = "<!-- Written by `diloco evidence` from evidence.json; change the code in diloco/_lab/evidence. -->"
FITTED = "fitted"

INTRO = """\
`diloco evidence` tests the claims of the papers, and of this project, with small learners that really train. The
production code runs in the virtual cluster, where only the clock and the network are simulated. The model is a residual
MLP of 0.11 M parameters, and the text comes from second-order Markov chains with eight topics. Each learner makes 640
steps of 128 symbols, with AdamW and a cosine schedule. The tables give the held-out loss of the global weights in nats
per symbol, as the mean and standard deviation over seeds. Lower is better.
Most decoupled training runs use the paper's `grace = adaptive` instead of the default. None uses `preset = auto`,
which [model quality](quality.md) measures.

**These runs are small and short.** A verdict says whether an effect exists at this size, not how large it is at
billions of parameters. A claim is a range for a quantity that is computed for each seed, with everything else equal.
The interval is the {level:.0%} bootstrap interval over seeds, which is somewhat too narrow with so few of them.

* `{reproduced}`: the whole interval lies in the range.
* `{fitted}`: the same, but the model's parameters were fitted to this figure, so the agreement confirms nothing.
  The JSON report has the verdict `{reproduced}` and `"fitted": true`.
* `{contradicted}`: the whole interval lies outside of it.
* `{unresolved}`: anything else.

Nothing is tuned per row except where a table says it is a sweep. `diloco evidence --check` makes one row of each table
again and compares it with [evidence.json](evidence.json), which has every number of every seed.
"""


def page(report: dict[str, Any], tables: tuple[EvidenceTable, ...]) -> str:
    by_name = {table.name: table for table in tables}
    told = report["tables"]
    verdicts = Counter(label(claim) for table in told for claim in table["claims"])
    machine, software = report["machine"], report["software"]
    lines = [
        MARK,
        "",
        "# Evidence",
        "",
        INTRO.format(
            level=report["level"],
            reproduced=REPRODUCED,
            fitted=FITTED,
            contradicted=CONTRADICTED,
            unresolved=NOT_RESOLVED,
        ),
        f"Each row has {counted(report['seeds'], 'seed')} unless its table says otherwise. "
        f"The tables were measured with diloco {software['diloco']}, in {report['wall_s'] / 60:.0f} minutes on "
        f"{machine['cpu']}, {machine['cores']} cores, "
        f"torch {software['torch']}. There are {sum(verdicts.values())} claims: "
        + ", ".join(f"{verdicts[one]} {one}" for one in (REPRODUCED, CONTRADICTED, NOT_RESOLVED, FITTED))
        + ".",
        "",
    ]
    if others := [f"`{name}`" for name in by_name if name not in {values["name"] for values in told}]:
        lines += [f"`diloco evidence NAME` measures a table that is not on this page: {', '.join(others)}.", ""]
    for values in told:
        if values["name"] not in by_name:  # recorded by another commit
            continue
        lines += [*table_lines(by_name[values["name"]], values, report["seeds"]), ""]
    return "\n".join(lines).rstrip() + "\n"


def label(claim: dict[str, Any]) -> str:
    return FITTED if claim.get("fitted") and claim["verdict"] == REPRODUCED else str(claim["verdict"])


def cell(text: str) -> str:
    return text.replace("|", "\\|")


def row_lines(table: EvidenceTable, values: dict[str, Any]) -> list[str]:
    columns = table.columns
    lines = ["| row | " + " | ".join(column.heading for column in columns) + " |", "|---" * (len(columns) + 1) + "|"]
    for row in values["rows"]:
        cells = []
        for column in columns:
            numbers = [math.nan if value is None else value for value in row["values"].get(column.metric, [math.nan])]
            mean = sum(numbers) / len(numbers)
            text = column.text(mean)
            if column.metric == "loss" and len(numbers) > 1:
                spread = math.sqrt(sum((number - mean) ** 2 for number in numbers) / (len(numbers) - 1))
                text += f" ± {spread:.3f}"
            cells.append(text)
        lines.append(f"| {cell(row['name'])} | " + " | ".join(cells) + " |")
    return lines


def table_lines(table: EvidenceTable, values: dict[str, Any], usual_seeds: int) -> list[str]:
    lines = [f"## {table.title}", "", table.intro]
    if values["seeds"] != usual_seeds:
        lines += ["", f"This table has {counted(values['seeds'], 'seed')}."]
    if commit := values.get("commit"):
        lines += ["", f"It was measured at commit {commit[:8]}."]
    if table.rows_shown:
        lines += ["", *row_lines(table, values)]
    if table.curve_at:
        lines += ["", *curve_lines(table.curve_at, values)]
    lines += ["", "| claim | source | quantity | mean | interval | verdict |", "|---|---|---|---|---|---|"]
    for claim in values["claims"]:
        low, high = claim["interval"]
        interval = "one seed" if low is None else f"{low:+.4f} … {high:+.4f}"
        mean = "-" if claim["mean"] is None else f"{claim['mean']:+.4f}"
        text = re.sub(r"^\d+\. ", "", claim["text"])  # The report keeps the numbers, since a text identifies a claim.
        texts = [text, claim["source"], claim["quantity"], mean, interval, f"**{label(claim)}**"]
        lines.append("| " + " | ".join(map(cell, texts)) + " |")
    if table.notes:
        lines += ["", table.notes]
    return lines


def curve_lines(times: tuple[float, ...], values: dict[str, Any]) -> list[str]:
    """Tabulates the mean held-out loss at a few times."""
    lines = ["| loss at step | " + " | ".join(f"{t:.0f}" for t in times) + " |", "|---" * (len(times) + 1) + "|"]
    for row in values["rows"]:
        cells = []
        for t in times:
            known = [loss for curve in row["curve"] for at, loss in curve if at == t and loss is not None]
            cells.append(f"{sum(known) / len(known):.3f}" if known else "-")
        lines.append(f"| {cell(row['name'])} | " + " | ".join(cells) + " |")
    return lines
