"""A launched run that nobody watches: the limit on restarts, and learners that hang."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest
from launched import SCRIPT, logs, training, until

from diloco._C_light import LearnerState
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Observation
from diloco._launcher.core.hang import HangJudge
from diloco._launcher.core.process import Supervised
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions


def pauses(most: int | None, *incarnations_s: float, trained: bool = False) -> list[float | None]:
    """Each incarnation takes long to start, works for its time, and then hangs. No round is merged meanwhile."""
    context, found = Context(LaunchOptions([], "", 1, 1, 1, None, most, 60), in_pod=False), []
    context.observe(Observation(answer=View()), 0)
    process = Supervised("a", context)
    for incarnation_s in incarnations_s:
        for steps, seconds in ((0, 0), (1, 500), (2, incarnation_s), (2, 900)):
            context.now += seconds
            process.note(steps)
        failed_at, restarts = context.now, process.failed("died", patient=trained)
        while restarts and not process.running:
            context.now += 0.5
            process.restart_if_due()
        found.append(context.now - failed_at if restarts else None)
    return found


def test_by_default_only_failures_in_a_row_are_limited() -> None:
    assert pauses(None, *[100] * 50) == [0.5] * 50
    assert pauses(None, 1, 1, 1, 100, 1, 1, 1) == [0.5, 2, 8, 0.5, 2, 8, None]
    assert pauses(2, 100, 100, 100, trained=True) == [0.5, 0.5, None]


def test_a_run_that_has_trained_retries_slowly_until_it_has_stood_still_for_six_hours() -> None:
    assert pauses(None, *[1] * 14, trained=True) == [0.5, 2, 8, 30, 60, 120, *[300] * 7, None]


@pytest.mark.usefixtures("warm_starts")
def test_a_learner_that_has_trained_has_its_restarts_again(program, nobody, tmp_path: Path) -> None:
    code = "from diloco._launcher.core import process; from diloco.cli import app; process.HEALTHY_S = 0; app()"
    launcher = program("launch", "--learners", 1, "--preset", "auto", SCRIPT, nobody, ".", code=code, cwd=tmp_path)

    def said(text: str) -> int:
        return sum(text in line for line in launcher.stdout_lines)

    for incarnation in (1, 2):
        pid = training(tmp_path / "diloco-run", "learner-0", incarnation)["pid"]
        until(lambda incarnation=incarnation: said("learner-0 training") >= incarnation, launcher.tail)
        os.kill(pid, signal.SIGKILL)
    until(lambda: said("learner-0 died") == 2, launcher.tail)
    assert said("restart 1;") == 2


@pytest.mark.usefixtures("warm_starts")
def test_a_signal_after_the_end_leaves_the_status(program, nobody, tmp_path: Path) -> None:
    late = "[signal.raise_signal(one) for one in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]"
    code = f"import signal\nfrom diloco.cli import main\ntry: main()\nfinally: {late}"
    words = ["launch", "--learners", 1, "--preset", "auto", "--max-tokens", 50, SCRIPT, nobody, "."]
    assert program(*words, code=code, cwd=tmp_path).wait(100) == 0


def hangs_at(*, busy: bool = False, spent_at: int = 10**6, away: bool = False, **changes: Any) -> int | None:
    """The learner makes its last step at second 10. `hang_s` is 100, and `stop_s` 5."""
    judge, own = (
        HangJudge("a", 100, 5, View()),
        {key: changes.pop(key) for key in changes.keys() & LearnerState._fields},
    )
    for now in range(3000):
        member = LearnerState("1", min(now, 10), True, False, True, clock=10, step_s=1)
        view = View({"a": member._replace(**own), "b": member}, tokens=now, budget=spent_at, **changes)
        if judge.verdict(None if away and now > 20 else view, now, busy=busy, finished=False):
            return now
    return None


def test_a_pause_is_a_hang_only_if_nothing_explains_it() -> None:
    assert hangs_at() == hangs_at(lockstep=True) == 111
    assert hangs_at(busy=True) == hangs_at(busy=True, spent_at=10) == 1211
    assert hangs_at(busy=True, spent_at=60) == 121
    assert hangs_at(step=0) == 1201 and hangs_at(step_s=50) == 510
    assert hangs_at(spent_at=50) == hangs_at(spent_at=50, step=0) == 56
    assert hangs_at(spent_at=10) == hangs_at(spent_at=10, away=True) == 111  # this is the code after its loop
    assert hangs_at(away=True) is None
    for held in ({"clock": 11}, {"paused": True}, {"quorum": 3}, {"rounds_wait": True}):
        assert hangs_at(lockstep=True, **held) is None


def pause_hangs_at(until: int, *, busy: bool = False, budget: int = 0) -> int | None:
    """The learner pauses from second 10 `until` another, and makes no step afterwards. Heartbeats take 3 s."""
    judge = HangJudge("a", 100, 5, View())
    for now in range(3000):
        paused_s = max(0, min(now, until) - 10) // 3 * 3
        member = LearnerState("1", min(now, 10), True, False, True, step_s=1, evaluating_s=paused_s)
        if judge.verdict(View({"a": member}, tokens=now, budget=budget), now, busy=busy, finished=False):
            return now
    return None


def test_a_script_may_wait_and_compute_on_the_global_weights_but_not_hang_there_or_afterwards() -> None:
    assert pause_hangs_at(1000) == 1101 and pause_hangs_at(1000, budget=50) == 1010
    assert pause_hangs_at(3000) == 1213 and pause_hangs_at(3000, busy=True) is None


PAUSES = """
import subprocess, time, torch, diloco
model = torch.nn.Linear(2, 2)
optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
for step in optimizer.steps(20):
    time.sleep(0.02)
    optimizer.step()
    for _ in optimizer.pause(only_if=step == 10):
        subprocess.run(["sleep", "8"])
        open("uploaded", "w").close()
"""


@pytest.mark.usefixtures("warm_starts")
def test_a_pause_that_waits_for_another_program_is_named_and_not_restarted(program, tmp_path) -> None:
    (tmp_path / "train.py").write_text(PAUSES)
    words = ["--learners", 1, "--max-restarts", 0, "--hang-s", 4, "train.py"]
    launcher = program("launch", *words, module="diloco", cwd=tmp_path)
    assert launcher.wait(100) == 0 and (tmp_path / "uploaded").exists(), launcher.tail()
    assert "idle in a pause" in "".join(launcher.stdout_lines)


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
    words = ["--learners", 1, "--preset", "auto", "--max-tokens", "1e6", "--hang-s", 3, "--out", "run"]
    launcher = program("launch", *words, "train.py", module="diloco", cwd=tmp_path)
    assert launcher.wait(250) == 0, launcher.tail() + logs(tmp_path / "run")
    said = "\n".join(launcher.stdout_lines)
    assert "learner-0 hung; restart 1;" in said and "learner-0 hung after the budget was spent" in said
    assert "raise --hang-s" in said
    assert (tmp_path / "run/logs/learner-0.log").read_text().count("in wait_for_data") == 2
    assert (tmp_path / "run/model.safetensors").exists()


# A spin lock that is taken twice stands in for the wait for a hung GPU.
SPINS = """
import ctypes, os, time, torch, diloco
learner = diloco.Learner(torch.nn.Linear(2, 2))
learner.step(tokens=1)
matrix, end = torch.randn(800, 800), time.monotonic() + 9
while time.monotonic() < end: matrix @ matrix
open("evaluated", "w").close()
libc, lock = ctypes.CDLL(None), ctypes.byref(ctypes.c_int())
libc.pthread_spin_init(lock, 0), libc.pthread_spin_lock(lock), libc.pthread_spin_lock(lock)
"""


@pytest.mark.timeout(300)
def test_a_rank_that_spins_is_idle_and_one_that_computes_on_one_line_is_not(program, tmp_path) -> None:
    (tmp_path / "train.py").write_text(SPINS)
    words = ["--learners", 1, "--max-restarts", 0, "--hang-s", 5, "train.py"]
    launcher = program("launch", *words, module="diloco", cwd=tmp_path)
    assert launcher.wait(250) == 1 and (tmp_path / "evaluated").exists(), launcher.tail()
    assert "has neither computed nor used a disk" in logs(tmp_path / "diloco-run")


STUCK = """
import sys
from diloco._launcher.clusters.placement import Placement, ShardHost
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell import run
handle = run.Machine.handle
run.Machine.handle = lambda machine, seen, now: handle(machine, seen, 1000 * now)
never = ShardHost("127.0.0.1", [sys.executable, "-c", "import signal; signal.pause()"])
options = LaunchOptions(["train.py"], sys.argv[1], 1, 1, 1, 0, None, 60)
run.run(options, Placement([], options.keys, interface="127.0.0.1", shard_hosts={0: never}))
"""


def test_a_shard_whose_start_is_stuck_ends_the_launch(program, tmp_path):
    """The command before the shard stands for an srun that never gets its step, and the machine's clock runs fast."""
    launcher = program(tmp_path, code=STUCK)
    assert launcher.wait(30) == 1 and "has not started within" in launcher.tail()
