"""The GPU benchmark on every device, so that it does not rot where there is none; and what is said there."""

from __future__ import annotations

import json
import runpy
from pathlib import Path
from typing import Any

import pytest
import torch

ROOT = Path(__file__).resolve().parents[3]
SCRIPT = str(ROOT / "benchmarks" / "python" / "gpu_kernels.py")


def main(*argv: str) -> int:
    status: int = runpy.run_path(SCRIPT, run_name="gpu_kernels")["main"](list(argv))
    return status


def test_every_row_is_measured(tmp_path: Path, device: str, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "rows.json"
    sizes = ("--elements", "20000", "--tensors", "3", "--members", "3", "--repeats", "2")
    assert main("--device", device, *sizes, "--json", str(file)) == 0
    rows: list[dict[str, Any]] = json.loads(file.read_text())["results"]
    names = [row["name"] for row in rows]
    assert len(set(names)) == len(names) == 14
    assert all(row["ratio"] > 0 and row["yardstick"] > 0 and row["milliseconds"] > 0 for row in rows)
    assert all(row["against_eager"] > 0 for row in rows)
    assert "x eager torch" in capsys.readouterr().out


def test_an_operator_is_not_timed_against_another_computation() -> None:
    script = runpy.run_path(SCRIPT, run_name="gpu_kernels")
    fragment, rows = script["Fragment"], script["Rows"]("cpu", 100, 1)
    with pytest.raises(SystemExit, match="different results"):
        rows.add(fragment("cpu", 100, 2, 3, False), "mean", 1, fragment.mean, fragment.eager_radial)


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a CUDA device")
def test_cuda_where_there_is_none_is_one_sentence(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main("--device", "cuda")
    assert "finds no CUDA device; use --device cpu" in capsys.readouterr().err.splitlines()[-1]
