"""No example that the launcher runs draws a warning, at one site or two, before or after a kill."""

import argparse
import os
import re
import signal
from pathlib import Path

import pytest
from launch import run_diloco
from launched import logs, training

from diloco._light import light

EXAMPLES = Path(__file__).parents[3] / "examples"
LAUNCHED = sorted(file.stem for file in EXAMPLES.glob("*.py") if "\ndiloco launch " in file.read_text())
GPT2 = ["--layers", 2, "--width", 32, "--batch", 1, "--length", 32, "--text", argparse.__file__]
# These say truly that the machine is too busy for such small steps.
OF_THE_MACHINE = {"slow-merge", "slow-sync", "learner-late"}
ROUTINE = {info.name for info in light.codes_table() if info.kind == "routine"}  # The launcher does not print them.


@pytest.mark.timeout(600)
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts")
@pytest.mark.parametrize("sites", [1, 2])
@pytest.mark.parametrize("name", LAUNCHED)
def test_an_example_is_quiet(program, tmp_path, name, sites):
    def launch(*words):
        script = [EXAMPLES / f"{name}.py", *(GPT2 if name == "pretrain_gpt2" else ["--steps", 10**6])]
        size = ["--learners", 3 - sites, "--ranks", 1 + name.endswith("island")]
        return program("launch", *size, *words, *script, module="diloco", cwd=tmp_path)

    out, victim = tmp_path / "run", ["learner-1", "lyon.learner-0"][sites - 1]
    run = [
        "--preset",
        "pretrain",
        "--max-tokens",
        10**6 if name == "pretrain_gpt2" else 10**10,
        "--setting",
        "num_fragments=4",
        "--out",
        out,
    ]
    launchers = [launch(*run, *["--listen", "127.0.0.1:0"] * (sites - 1))]
    if sites == 2:
        launchers[0].wait_line("lets another site join", stream="stdout")
        assert run_diloco("invite", out, "lyon", cwd=tmp_path).returncode == 0
        launchers.append(launch("--join", "lyon.invite", "--out", "lyon"))
    training(out, "learner-0")
    os.kill(training(out, victim)["pid"], signal.SIGKILL)
    training(out, victim, life=2)
    assert run_diloco("stop", out).returncode == 0
    said = logs(out) + logs(tmp_path / "lyon")
    assert [one.wait(200) for one in launchers] == [0] * sites, said
    said = "".join(file.read_text() for file in tmp_path.glob("*/logs/*.log"))
    warnings = re.findall(r"diloco (?:WARNING|ERROR) (.*\[([a-z-]+)\])$", said, re.MULTILINE)
    assert [text for text, code in warnings if code not in ROUTINE | OF_THE_MACHINE] == []
    assert [line for one in launchers for line in one.stdout_lines if "Warning:" in line] == []
