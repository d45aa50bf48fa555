"""The scripts that start their own learners, and the form of all examples. Other test_example*.py launch them."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from launch import SUPPORT, run_diloco, run_program

EXAMPLES = Path(__file__).parents[3] / "examples"


def run(*argv: object, **environment: str) -> subprocess.CompletedProcess[str]:
    return run_program(*argv, env=environment, cwd=EXAMPLES.parent, timeout_s=600)


@pytest.mark.timeout(600)  # the first run downloads the model
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts")
def test_distilgpt2_is_saved_with_all_the_work_after_a_kill() -> None:
    """For each learner: its tokens are merged, and its directory loads as the syncer's weights, with a lower loss."""
    done = run(sys.executable, SUPPORT / "two_trainers.py")
    output = f"{done.stdout}\n{done.stderr}"
    assert done.returncode == 0, output
    assert done.stdout.count("ok: ") == 6, output
    assert "[b] continues its share of the data" in output


def test_the_quickstart_learns_with_a_syncer_in_its_own_process() -> None:
    done = run(sys.executable, "examples/quickstart.py")
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    assert "a: step" in done.stdout and "b: step" in done.stdout
    assert float(done.stdout.split()[-1]) < 0.2, done.stdout  # An untrained model has about 1.7.


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_starts")
def test_the_classifier_keeps_its_best_model_and_resumes_alone(tmp_path: Path) -> None:
    script, place = EXAMPLES / "classifier.py", {"cwd": tmp_path, "timeout_s": 200}
    launched = run_diloco("launch", "--learners", 2, "--out", "run", script, "--epochs", 4, **place)
    assert launched.returncode == 0, launched.stdout + launched.stderr
    last = torch.load(tmp_path / "last.pt")
    assert (last["epoch"], last["scheduler"]["last_epoch"]) == (3, 4)
    assert last["best"]["accuracy"] > 0.7 and (tmp_path / "best.pt").exists()  # Guessing gives 0.25.
    resumed = run_program(sys.executable, script, "--epochs", 6, "--resume", **place)
    assert re.findall(r"epoch (\d)", resumed.stdout) == ["4", "5"], resumed.stderr


@pytest.mark.parametrize("file", sorted(EXAMPLES.glob("*.*")), ids=lambda file: file.name)
def test_an_example_is_short_and_says_what_to_type(file: Path) -> None:
    text = file.read_text()
    assert len(text.splitlines()) <= 150
    head = ast.get_docstring(ast.parse(text))
    assert f"examples/{file.name}" in (head or "")
