"""Reported metrics in a launch with two sites, two shards and an island."""

import json
import re
from pathlib import Path

import pytest
from launch import run_diloco
from launched import logs, until

from diloco._checkpoint.run_directory import RunDirectory

SCRIPT = """
import time, torch, diloco

torch.distributed.init_process_group("gloo")
model, rank = torch.nn.Linear(4, 4), torch.distributed.get_rank()
optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, tokens=lambda: 1)
name = optimizer.learner.learner_id
optimizer.report(f"{name} start", 1.5 + rank)
try:
    while True:
        optimizer.step()
        time.sleep(0.02)
finally:
    optimizer.report(f"{name} end", 0.5)
"""


@pytest.mark.timeout(400)
@pytest.mark.usefixtures("warm_starts")
def test_metrics_of_all_sites_reach_the_history_and_the_snapshots(program, tmp_path: Path) -> None:
    out = tmp_path / "run"
    (tmp_path / "train.py").write_text(SCRIPT)

    def launch(*words):
        return program("launch", "--learners", 1, *words, "train.py", module="diloco", cwd=tmp_path)

    def reported():
        return json.loads(RunDirectory(out).of_dashboard("history.json").read_text())["curves"]["figures"]

    words = ["--listen", "127.0.0.1:0", "--shards", 2, "--setting", "sync_every=8", "--out", "run"]
    words += ["--setting", "num_fragments=2", "--max-tokens", 10**9]
    first = launch(*words, "--snapshot-every-s", 2)
    first.wait_line("learner-0 start 1.5 at 0 tokens).", stream="stdout")
    assert run_diloco("invite", out, "lyon", cwd=tmp_path).returncode == 0
    lyon = launch("--join", "lyon.invite", "--ranks", 2, "--out", "lyon")
    until(lambda: "lyon.learner-0 start" in reported(), lambda: lyon.tail() + logs(tmp_path / "lyon"))
    assert run_diloco("stop", out).returncode == 0
    assert [first.wait(200), lyon.wait(200)] == [0, 0], first.tail() + lyon.tail()
    assert re.search(r"(?m)^\[diloco] [\d:]{8} learner-0 (start 1.5|end 0.5) at", "\n".join(lyon.stdout_lines))
    assert "The scripts last reported learner-0 " in "".join(first.stdout_lines)
    ((tokens, value),) = reported()["lyon.learner-0 start"]
    assert tokens > 0 and value == 1.5 and reported()["learner-0 end"][0][0] >= tokens
    assert json.loads((out / "history.json").read_text())["curves"]["snapshots"]

    said = run_diloco("launch", "--learners", 1, *words, "--from-snapshot", "typo", "train.py", cwd=tmp_path).stderr
    assert re.search(r"snapshots/\d+-at-\d+-tokens \(learner-0 end 0.5 at [\d,]+ tokens, learner-0 start 1.5", said)
