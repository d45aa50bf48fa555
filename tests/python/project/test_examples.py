"""Every example, as its head says to run it."""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from launch import run_program
from launched import launch_example

EXAMPLES = Path(__file__).parents[3] / "examples"
CHECKED = ("minimal", "hf_trainer", "lightning_trainer", "finetune_lora")
Sized = Callable[[str, int, int], int]


def run(*argv: object, **environment: str) -> subprocess.CompletedProcess[str]:
    return run_program(*argv, env=environment, cwd=EXAMPLES.parent, timeout_s=600)


@pytest.mark.frameworks
@pytest.mark.parametrize("name", CHECKED)
@pytest.mark.usefixtures("warm_starts")
def test_example(name: str, sized: Sized, tmp_path: Path) -> None:
    launch_example(name, sized("steps", 60, 200), tmp_path)


@pytest.mark.timeout(600)  # the first run downloads the model
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts")
def test_distilgpt2_is_saved_with_all_the_work_after_a_kill() -> None:
    """For each learner: its tokens are merged, and its directory loads as the syncer's weights, with a lower loss."""
    done = run(sys.executable, "examples/hf_finetune.py")
    output = f"{done.stdout}\n{done.stderr}"
    assert done.returncode == 0, output
    assert done.stdout.count("ok: ") == 6, output
    assert "[b] continues its share of the data" in output


@pytest.mark.parametrize("file", sorted(EXAMPLES.glob("*.*")), ids=lambda file: file.name)
def test_an_example_is_short_and_says_what_to_type(file: Path) -> None:
    text = file.read_text()
    assert len(text.splitlines()) <= 150
    head = ast.get_docstring(ast.parse(text))
    assert f"examples/{file.name}" in (head or "")
