"""What `make test-gpu` does with parts that fail or hang. `make test-gpu ARGS=--rehearse` runs the real ones."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest
import torch
from launch import run_program
from launched import until

ROOT = Path(__file__).resolve().parents[3]
TOOL = runpy.run_path(str(ROOT / "tools" / "test_gpu.py"), run_name="gpu_report")
Part, run_all = TOOL["Part"], TOOL["run_all"]


def shell(title: str, *scripts: str, limit_s: float = 60) -> object:
    return Part(title, [["sh", "-c", script] for script in scripts], limit_s)


def results(report: Path) -> dict[str, str]:
    return dict(re.findall(r"(?m)^\| ([a-z]+) \| (.*?) \|", report.read_text()))


def is_running(pid: str) -> bool:
    try:
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False


def test_a_part_that_hangs_or_fails_is_reported_and_the_others_still_run(tmp_path: Path) -> None:
    report = tmp_path / "report.md"
    hangs = shell("hangs", f"sleep 600 & echo $! >{tmp_path}/pid; wait", limit_s=2)
    parts = [hangs, shell("fails", "seq 1000; exit 3", "echo never"), shell("passes", "echo $((6 * 7000))")]
    assert not run_all("title", shell("build", "true"), parts, report)
    assert results(report) == {
        "build": "passed",
        "hangs": "FAILED to end in time",
        "fails": "FAILED with status 3",
        "passes": "passed",
    }
    lines = set(report.read_text().splitlines())
    assert {"1", "1000", "42000"} <= lines and not {"500", "never"} & lines
    until(lambda: not is_running((tmp_path / "pid").read_text().strip()))
    assert run_all("title", shell("build", "true"), parts[2:], report)


def test_a_failed_build_is_reported_and_nothing_runs_after_it(tmp_path: Path) -> None:
    report = tmp_path / "report.md"
    assert not run_all("title", shell("build", "echo no nvcc >&2; exit 1"), [shell("check", "true")], report)
    assert results(report) == {"build": "FAILED with status 1", "check": "not run"}
    assert "no nvcc" in report.read_text().splitlines()


def test_the_checks_have_ten_minutes_in_all() -> None:
    assert sum(part.limit_s for part in TOOL["checks"](False, [])) + TOOL["GRACE_S"] <= 600


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a CUDA device")
def test_make_test_gpu_where_there_is_none_is_one_sentence() -> None:
    made = run_program("make", "-s", "test-gpu", cwd=ROOT, timeout_s=60)
    assert made.returncode != 0
    assert len(made.stdout.splitlines()) == 1
    assert "expected a machine with a GPU and a torch for CUDA" in made.stdout
