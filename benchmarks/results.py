"""Writes docs/results/benchmarks.md from the report of `diloco bench all --json FILE`, given as the argument."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

PAGE = Path(__file__).resolve().parents[1] / "docs" / "results" / "benchmarks.md"
HEAD = """<!-- Written by benchmarks/results.py. -->

# Benchmark table

```sh
diloco bench all --json FILE
python benchmarks/results.py FILE
```

Each row is measured in turns with a baseline, and its ratio is the median over the turns, with the range. Only the
ratios are meaningful, because the memory speed of a shared machine varies by half. [Performance](performance.md)
says what limits them.
"""
FLEET = """
## One syncer as the fleet and the model grow

[Performance](performance.md#many-learners) explains the cost model.
Fleets that do not fit this machine's memory are left out.

| learners | parameters | rounds/s | CPU ms a round | by the model | peak MB | p99 of an answer, ms | least merged |
|---|---|---|---|---|---|---|---|
"""


def line(row: dict[str, Any]) -> str:
    measured, yardstick = (f"{row[key]:.4g} {row['unit']}" for key in ("value", "yardstick"))
    ratio = f"{row['ratio']:.2f} ({row['ratio_least']:.2f} … {row['ratio_largest']:.2f})"
    return f"| `{row['name']}` | {row['text']} | {measured} | {row['yardstick_text']}: {yardstick} | {ratio} |"


def fleet(report: dict[str, Any]) -> str:
    rows = [
        f"| {cell['learners']} | {cell['parameters'] / 1e6:.3g} M | {cell['rounds_per_s']:.2f} | "
        f"{1e3 * cell['cpu_s_per_round']:.1f} | {1e3 * cell['model_s_per_round']:.1f} | "
        f"{cell['peak_bytes'] / 1e6:.0f} | "
        f"{1e3 * cell['answer_s']['p99']:.0f} | {cell['merged_share']['least']:.0%} |\n"
        for cell in report["parts"]["fleet"]["cells"]
        if "rounds_per_s" in cell
    ]
    return FLEET + "".join(rows)


def page(report: dict[str, Any]) -> str:
    machine = report["machine"]
    software = ", ".join(f"{name} {version}" for name, version in report["software"].items())
    rows = report["results"]
    where = (
        f"Machine: {machine['cpu']}, {machine['cores']} cores, {machine['memory_bytes'] / 2**30:.0f} GiB, "
        f"{machine['os']}. {software}."
    )
    table = ["| row | what | measured | baseline | ratio |", "|---|---|---|---|---|"]
    problems = [f"- {problem}" for problem in report["problems"]]
    return "\n".join([HEAD, where, "", *table, *map(line, rows), *(["", *problems] if problems else []), fleet(report)])


if __name__ == "__main__":
    PAGE.write_text(page(json.loads(Path(sys.argv[1]).read_text())))
