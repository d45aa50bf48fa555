"""A launched run that nobody watches: the limit on restarts, and learners that hang."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest
from launched import SCRIPT, logs, training, until

from diloco._launcher.core.hang import HangJudge
from diloco._launcher.core.restarts import Restarts


def pauses(restarts: Restarts, *lives_s: float, always_counts: bool = False) -> list[float | None]:
    """Each life takes long to start, works for its time, and then hangs for long."""
    found = []
    for life_s in lives_s:
        for steps, now in ((0, 0), (1, 500), (2, 500 + life_s), (2, 9000)):
            restarts.note(steps, now)
        found.append(restarts.take(always_counts=always_counts))
    return found


def test_by_default_only_failures_in_a_row_are_limited() -> None:
    assert pauses(Restarts(None), *[100] * 50) == [0.5] * 50
    assert pauses(Restarts(None), 1, 1, 1, 100, 1, 1, 1) == [0.5, 2, 8, 0.5, 2, 8, None]
    assert pauses(Restarts(None), 100, 100, 100, 100, always_counts=True) == [0.5, 2, 8, None]
    assert pauses(Restarts(2), 100, 100, 100) == [0.5, 0.5, None]


@pytest.mark.usefixtures("warm_starts")
def test_a_learner_that_has_trained_has_its_restarts_again(program, nobody, tmp_path: Path) -> None:
    code = "from diloco._launcher.core import restarts; from diloco.cli import app; restarts.HEALTHY_S = 0; app()"
    launcher = program("launch", "--learners", 1, "--preset", "pretrain", SCRIPT, nobody, ".", code=code, cwd=tmp_path)

    def said(text: str) -> int:
        return sum(text in line for line in launcher.stdout_lines)

    for life in (1, 2):
        pid = training(tmp_path / "diloco-run", "learner-0", life)["pid"]
        until(lambda life=life: said("learner-0 training") >= life, launcher.tail)
        os.kill(pid, signal.SIGKILL)
    until(lambda: said("learner-0 died") == 2, launcher.tail)
    assert said("restart 1 of 3 in a row") == 2


def hangs_at(*, busy: bool = False, spent_at: int = 10**6, away: bool = False, **changes: Any) -> int | None:
    """The learner makes its last step at second 10. `hang_s` is 100, and `stop_s` 5."""
    judge = HangJudge("a", 100, 5, {"learners": []})
    for now in range(3000):
        row = {"id": "a", "incarnation": "1", "state": "stalled", "step": min(now, 10), "step_s": 1, "clock": 10}
        status = {"settings": {"max_tokens": spent_at}, "run_tokens": now, "mode": "decoupled", "paused": False}
        status |= {"quorum": 1, "storage": {"rounds_wait": False}}
        status["learners"] = [row | {"finished": False} | changes, row | {"id": "b"}]
        if judge.verdict(None if away and now > 20 else status | changes, busy, now):
            return now
    return None


def test_a_pause_is_a_hang_only_if_nothing_explains_it() -> None:
    assert hangs_at() == hangs_at(mode="lockstep") == 111
    assert hangs_at(busy=True) == hangs_at(busy=True, spent_at=10) == 1211
    assert hangs_at(busy=True, spent_at=60) == 121
    assert hangs_at(step=0) == 1201 and hangs_at(step_s=50) == 510
    assert hangs_at(spent_at=50) == hangs_at(spent_at=50, step=0) == 56
    assert hangs_at(spent_at=10) == hangs_at(spent_at=10, away=True) == 111  # this is the code after its loop
    assert hangs_at(away=True) is None
    for held in ({"clock": 11}, {"paused": True}, {"quorum": 3}, {"storage": {"rounds_wait": True}}):
        assert hangs_at(mode="lockstep", **held) is None


HANGS = """
import os, time, torch, diloco
def wait_for_data():
    os.read(os.pipe()[0], 1)
learner = diloco.Learner(torch.nn.Linear(2, 2))
second_life = os.path.exists("evaluated")
while not learner.stats()["contributions_merged"]:
    learner.step(tokens=1)
    time.sleep(0.01)
if second_life:
    learner.step(tokens=10**6)
else:
    end = time.monotonic() + 5
    while time.monotonic() < end:
        pass
    open("evaluated", "w").close()
wait_for_data()
"""


@pytest.mark.timeout(300)
def test_a_hung_learner_shows_its_stacks_is_restarted_and_does_not_keep_the_run_from_ending(program, tmp_path) -> None:
    (tmp_path / "train.py").write_text(HANGS)
    words = ["--learners", 1, "--preset", "pretrain", "--max-tokens", "1e6", "--hang-s", 3, "--out", "run"]
    launcher = program("launch", *words, "train.py", module="diloco", cwd=tmp_path)
    assert launcher.wait(250) == 0, launcher.tail() + logs(tmp_path / "run")
    said = "\n".join(launcher.stdout_lines)
    assert "learner-0 hung; restart 1 of 3" in said and "learner-0 hung after the budget was spent" in said
    assert (tmp_path / "run/logs/learner-0.log").read_text().count("in wait_for_data") == 2
    assert (tmp_path / "run/model.safetensors").exists()
