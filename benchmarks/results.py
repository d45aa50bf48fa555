"""Rewrites the benchmark tables of docs/results/speed.md from the report of `diloco bench all --json FILE`.

python -m benchmarks.results FILE
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from benchmarks.pages import SPEED_PAGE, Table, filled


def benchmarks(report: dict[str, Any]) -> Table:
    rows = [
        [
            f"`{row['name']}`",
            row["text"],
            f"{row['value']:,.4g} {row['unit']}",
            f"{row['yardstick_text']}: {row['yardstick']:,.4g} {row['unit']}",
            f"{row['ratio']:.2f} ({row['ratio_least']:.2f} to {row['ratio_largest']:.2f})",
            f"{row['op']} {row['goal']:g}" + ("" if row["reached"] else ", **missed**"),
        ]
        for row in report["results"]
    ]
    return [["Row", "What", "Measured", "Baseline", "Ratio", "Goal"], *rows]


def fleet(report: dict[str, Any]) -> Table:
    rows = [
        [
            cell["learners"],
            f"{cell['parameters'] / 1e6:.3g} M",
            f"{cell['rounds_per_s']:.2f}",
            f"{1e3 * cell['cpu_s_per_round']:.1f} ms",
            f"{1e3 * cell['model_s_per_round']:.1f} ms",
            f"{cell['peak_bytes'] / 1e6:.0f} MB",
            f"{1e3 * cell['answer_s']['p99']:.0f} ms",
            f"{100 * cell['merged_share']['least']:.0f} %",
        ]
        for cell in report["parts"]["fleet"]["cells"]
        if "rounds_per_s" in cell
    ]
    heading = ["Learners", "Parameters", "Rounds a second", "CPU time of a round", "By the model", "Peak memory"]
    return [[*heading, "p99 of an answer", "Least share merged"], *rows]


def main(file: str) -> None:
    report = json.loads(Path(file).read_text())
    if report["problems"]:
        sys.exit(f"Expected a complete report, and {file} has problems: {'; '.join(report['problems'])}")
    SPEED_PAGE.write_text(filled(SPEED_PAGE.read_text(), {"benchmarks": benchmarks(report), "fleet": fleet(report)}))


if __name__ == "__main__":
    main(sys.argv[1])
