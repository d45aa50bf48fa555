"""The commands that SkyPilot would run on two machines train one model."""

import shutil
import sys
from pathlib import Path

import pytest
import yaml
from launch import run_diloco
from launched import until
from looping import LOOPS
from safetensors.torch import load_file

from diloco._lab.testing import Process

TASKS = Path(__file__).resolve().parents[3] / "examples/skypilot"
SCRIPT = """
import diloco, torch
from common import pace
model = torch.nn.Linear(4, 4)
optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), 0.01), model)
for step in optimizer.steps(100):
    pace()
    model(torch.randn(12, 4)).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.netns
@pytest.mark.timeout(300)
def test_both_tasks_end_with_the_same_model(process, host, tmp_path):
    place = host("cloud")

    def start(name, **variables):
        task, home = yaml.safe_load((TASKS / f"{name}.yaml").read_text()), tmp_path / name
        (work := home / "sky_workdir").mkdir(parents=True)
        (home / "env").symlink_to(sys.prefix)
        (work / "train.py").write_text(SCRIPT)
        shutil.copy(LOOPS / "common.py", work)
        variables |= {"HOME": home, "LEARNERS": 1, "FACTS": tmp_path / "facts", "MEET": 2, "PACE": 0.02}
        env = {key: str(value) for key, value in (task["envs"] | variables).items()}
        return process(Process, ["bash", "-c", task["run"]], name=name, place=place, cwd=work, env=env)

    first = start("first")
    until(lambda: "lets another site join" in first.tail(), first.tail)
    (tmp_path / "join").mkdir()
    words = "invite", "run", "lyon", "--file", tmp_path / "join/site.invite"
    assert run_diloco(*words, cwd=tmp_path / "first", place=place).returncode == 0
    joined = start("join", SYNCER="127.0.0.2:29410")
    assert (first.wait(200), joined.wait(200)) == (0, 0), first.tail() + joined.tail()
    ours, theirs = (load_file(tmp_path / name / "run/model.safetensors") for name in ("first", "join"))
    assert ours["weight"].equal(theirs["weight"]) and "lyon.learner-0 training" in "".join(first.stdout_lines)
