"""The example that starts its own learners, and the form of all. The other test_example*.py launch the rest."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest
from launch import run_program

EXAMPLES = Path(__file__).parents[3] / "examples"


def run(*argv: object, **environment: str) -> subprocess.CompletedProcess[str]:
    return run_program(*argv, env=environment, cwd=EXAMPLES.parent, timeout_s=600)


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
