"""Rewrites the benchmark tables of docs/results/speed.md from reports of `diloco bench all --json FILE`.

python -m benchmarks.results FILE [FILE ...]

Each report gets a column, which is headed by its CPU. The fleet's table is that of the first.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from benchmarks.pages import SPEED_PAGE, Table, filled


def _cpu(report: dict[str, Any]) -> str:
    return f"{report['machine']['cpu']}, {report['machine']['cores']} cores"


def _amount(value: float) -> str:
    return f"{float(f'{value:.3g}'):,g}"


def _cell(row: dict[str, Any]) -> str:
    ratio = f"{row['ratio']:.2f} ({row['ratio_least']:.2f} to {row['ratio_largest']:.2f})"
    values = f"{_amount(row['value'])} against {_amount(row['yardstick'])} {row['unit']}"
    return f"{ratio}{'' if row['reached'] else ', **missed**'}: {values}"


def benchmarks(reports: list[dict[str, Any]]) -> Table:
    rows = [
        [f"`{row['name']}`", row["text"], row["yardstick_text"], f"{row['op']} {row['goal']:g}"]
        + [_cell(one) for one in (row, *others)]
        for row, *others in zip(*(report["results"] for report in reports), strict=True)
    ]
    return [["Row", "What", "Baseline", "Goal", *(f"Ratio on {_cpu(report)}" for report in reports)], *rows]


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
    heading = ["Learners", "Parameters", "Rounds a second", f"CPU time of a round on {_cpu(report)}", "By the model"]
    return [[*heading, "Peak memory", "p99 of an answer", "Least share merged"], *rows]


def main(*files: str) -> None:
    reports = [json.loads(Path(file).read_text()) for file in files]
    for file, report in zip(files, reports, strict=True):
        if report["problems"]:
            sys.exit(f"Expected a complete report, and {file} has problems: {'; '.join(report['problems'])}")
    tables = {"benchmarks": benchmarks(reports), "fleet": fleet(reports[0])}
    SPEED_PAGE.write_text(filled(SPEED_PAGE.read_text(), tables))


if __name__ == "__main__":
    main(sys.argv[1], *sys.argv[2:])
