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
OF_A_DEAD_RANK = {"work-not-delivered", "error-at-exit"}


def warnings_in(lines, excused=frozenset()):
    ends = tuple(f"[{code}]" for code in OF_THE_MACHINE | excused)
    found = (line.rstrip() for line in lines if re.search(r"diloco (WARNING|ERROR) |\b[Ww]arning:| error:", line))
    return [line for line in found if not line.endswith(ends)]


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
    assert [line for one in launchers for line in warnings_in(one.stdout_lines)] == []
    for file in tmp_path.glob("*/logs/*.log"):
        for life in file.read_text().split("diloco launch starts "):
            # A rank may notice that its peer is dead before the launcher ends it, and then logs that truly.
            true = OF_A_DEAD_RANK if "rank 0 of this learner was killed" in life else set()
            assert warnings_in(life.splitlines(), ROUTINE | true) == []
