"""No example that the launcher runs draws a warning, at one site or two, before or after a kill."""

import argparse
import os
import signal
from pathlib import Path

import pytest
from launch import run_diloco
from launched import logs, training
from quiet import assert_quiet

EXAMPLES = Path(__file__).parents[3] / "examples"
LAUNCHED = sorted(file.stem for file in EXAMPLES.glob("*.py") if "\ndiloco launch " in file.read_text())
GPT2 = ["--layers", 2, "--width", 32, "--batch", 1, "--length", 32, "--text", argparse.__file__]
ARGUMENTS = {"pretrain_gpt2": GPT2, "classifier": ["--epochs", 10**4]}


@pytest.mark.timeout(600)
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts")
@pytest.mark.parametrize("sites", [1, 2])
@pytest.mark.parametrize("name", LAUNCHED)
def test_an_example_is_quiet(program, tmp_path, name, sites):
    def launch(*words):
        script = [EXAMPLES / f"{name}.py", *ARGUMENTS.get(name, ["--steps", 10**6])]
        size = ["--learners", 3 - sites, "--ranks", 1 + name.endswith("island")]
        return program("launch", *size, *words, *script, module="diloco", cwd=tmp_path)

    out, victim = tmp_path / "run", ["learner-1", "lyon.learner-0"][sites - 1]
    run = ["--setting", "num_fragments=4", "--out", out, *["--max-tokens", 10**10] * name.endswith("trainer")]
    launchers = [launch(*run, *["--listen", "127.0.0.1:0"] * (sites - 1))]
    if sites == 2:
        launchers[0].wait_line("lets another site join", stream="stdout")
        assert run_diloco("invite", out, "lyon", cwd=tmp_path).returncode == 0
        launchers.append(launch("--join", "lyon.invite", "--out", "lyon"))
    training(out, "learner-0")
    os.kill(training(out, victim)["pid"], signal.SIGKILL)
    training(out, victim, incarnation=2)
    assert run_diloco("stop", out).returncode == 0
    said = logs(out) + logs(tmp_path / "lyon")
    assert [one.wait(200) for one in launchers] == [0] * sites, said
    assert_quiet(tmp_path, *(one.stdout_lines for one in launchers))
