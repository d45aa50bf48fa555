"""`python -m benchmarks.results` puts a report of `diloco bench all` into the page of speed."""

import json
import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks import results

ROW = {"name": "copy", "text": "A copy", "value": 2.0, "unit": "GB/s", "yardstick_text": "read", "yardstick": 4.0}
ROW |= {"ratio": 0.5, "ratio_least": 0.4, "ratio_largest": 0.6, "op": ">=", "goal": 0.8, "reached": False}
CELL = {"learners": 8, "parameters": 2e6, "rounds_per_s": 1, "cpu_s_per_round": 0.02, "model_s_per_round": 0.01}
CELL |= {"peak_bytes": 3e7, "answer_s": {"p99": 0.4}, "merged_share": {"least": 0.9}}


def written(folder, monkeypatch, problems):
    page, file = folder / "speed.md", folder / "report.json"
    page.write_text(results.SPEED_PAGE.read_text())
    monkeypatch.setattr(results, "SPEED_PAGE", page)
    cells = [CELL, {"learners": 2, "left_out": "It does not fit."}]
    report = {"problems": problems, "results": [ROW], "parts": {"fleet": {"cells": cells}}}
    file.write_text(json.dumps(report | {"machine": {"cpu": "A", "cores": 2}}))
    faster = report | {"machine": {"cpu": "B", "cores": 8}, "results": [ROW | {"value": 12345.0, "reached": True}]}
    (other := folder / "other.json").write_text(json.dumps(faster))
    results.main(str(file), str(other))
    return page.read_text()


def test_the_rows_of_the_report_replace_those_of_the_page(tmp_path, monkeypatch):
    page = written(tmp_path, monkeypatch, [])
    assert "| Goal | Ratio on A, 2 cores | Ratio on B, 8 cores |" in page and "a round on A, 2 cores |" in page
    cells = "0.50 (0.40 to 0.60), **missed**: 2 against 4 GB/s | 0.50 (0.40 to 0.60): 12,300 against 4 GB/s"
    assert f"--- |\n| `copy` | A copy | read | >= 0.8 | {cells} |\n\n" in page
    assert "--- |\n| 8 | 2 M | 1.00 | 20.0 ms | 10.0 ms | 30 MB | 400 ms | 90 % |\n\n" in page


def test_a_report_with_problems_leaves_the_page_alone(tmp_path, monkeypatch):
    before = results.SPEED_PAGE.read_text()
    with pytest.raises(SystemExit, match="has problems: codec failed"):
        written(tmp_path, monkeypatch, ["codec failed"])
    assert results.SPEED_PAGE.read_text() == before
