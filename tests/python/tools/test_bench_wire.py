"""`diloco bench transport` and `exchange`: the rows they promise, arguments that cannot work. Never how
fast anything is."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from diloco._tools.doctor import machine
from diloco.cli import app

ROWS = {
    "transport": [("transport_curve", ">=", 0.35)],
    "exchange": [(f"exchange_int4_{row}{size}", ">=", 1.0) for size in ("", "_small") for row in ("cores", "thread")],
}


def run(*words: str) -> tuple[int, str]:
    result = CliRunner().invoke(app, ["bench", *words])
    return result.exit_code, result.output


@pytest.mark.parametrize("command", ROWS)
def test_every_row_is_there_with_its_goal(command: str, tmp_path: Path) -> None:
    file = tmp_path / "report.json"
    before = dict(os.environ)
    status, screen = run(command, "--mebibytes", "3", "--turns", "2", "--json", str(file))
    report: dict[str, Any] = json.loads(file.read_text())
    assert [(row["name"], row["op"], row["goal"]) for row in report["results"]] == ROWS[command]
    for row in report["results"]:
        assert row["value"] > 0
        assert row["yardstick"] > 0
        assert row["ratio_least"] <= row["ratio"] <= row["ratio_largest"]
    assert status == (0 if all(row["reached"] for row in report["results"]) else 1)
    assert screen.count(">=") + screen.count("<=") == len(ROWS[command])
    assert dict(os.environ) == before


@pytest.mark.parametrize("command", ROWS)
def test_too_little_memory_or_a_bad_argument_is_said_before_the_run(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run(command, "--mebibytes", "0")[0] == 2
    assert run(command, "--turns", "0")[0] == 2
    status, screen = run(command, "--json", str(tmp_path / "no" / "folder.json"))
    assert status == 2
    assert "cannot be written" in screen
    monkeypatch.setattr(machine, "memory", lambda: machine.Memory(1 << 20, "the machine"))
    status, screen = run(command)
    assert status == 2
    assert f"diloco bench {command}: this takes " in screen
    assert "and the machine has 1.0 MiB left" in screen
