"""Every example, as its head says to run it."""

from __future__ import annotations

import ast
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from launch import run_program
from launched import launch_example

EXAMPLES = Path(__file__).parents[2] / "examples"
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
    head = text.split("set -euo pipefail")[0] if file.suffix == ".sh" else ast.get_docstring(ast.parse(text))
    assert f"examples/{file.name}" in (head or "")


# ---- the recipe: ssh is replaced by a program that runs the command here ----

FAKE_SSH = """#!/usr/bin/env bash
forward=
while [ $# -gt 0 ]; do
  case $1 in -o) shift 2 ;; -R) forward=$2; shift 2 ;; -*) shift ;; *) break ;; esac
done
echo "$1 $forward" >>"$CALLS"
shift
exec bash -c "$*"
"""


def recipe(
    script: str, fake: str, program: str, folder: Path, *hosts: str, **environment: str
) -> tuple[subprocess.CompletedProcess[str], list[str], list[dict[str, Any]]]:
    """Runs it; what it said, what the replaced program was called with, the syncer's event log."""
    (folder / "bin").mkdir()
    (folder / "bin" / program).write_text(fake)
    (folder / "bin" / program).chmod(0o755)
    environment |= {"PATH": f"{folder / 'bin'}:{os.environ['PATH']}", "CALLS": str(folder / "calls")}
    environment |= {"PYTHON": sys.executable, "RUN_DIR": str(folder), "SCRIPT": "examples/minimal.py"}
    environment |= {"STEPS": "60", "RESTARTS": "1", "DILOCO_MODE": "lockstep"}  # or one may end before the other starts
    done = run(EXAMPLES / script, *hosts, **environment)
    events = [json.loads(line) for line in (folder / "events.jsonl").read_text().splitlines()]
    return done, sorted((folder / "calls").read_text().splitlines()), events


def together(events: list[dict[str, Any]]) -> int:
    return sum(event["event"] == "merge" and len(event["members"]) == 2 for event in events)


@pytest.mark.usefixtures("warm_starts")
def test_the_ssh_recipe_runs(tmp_path: Path) -> None:
    done, calls, events = recipe("ssh.sh", FAKE_SSH, "ssh", tmp_path, "alice@gpu1", "gpu2")
    assert done.returncode == 0, done.stdout + done.stderr
    port = (tmp_path / "endpoint").read_text().strip().rsplit(":", 1)[1]
    assert calls == [f"alice@gpu1 {port}:127.0.0.1:{port}", f"gpu2 {port}:127.0.0.1:{port}"]
    assert {event["learner"] for event in events if event["event"] == "join"} == {"gpu1-0", "gpu2-1"}
    assert together(events) >= 5
    assert events[-1]["event"] == "stop"


def test_the_recipe_is_clean() -> None:
    checker = ["shellcheck"] if shutil.which("shellcheck") else ["bash", "-n"]
    done = run(*checker, EXAMPLES / "ssh.sh")
    assert done.returncode == 0, done.stdout + done.stderr
