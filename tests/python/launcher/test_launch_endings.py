"""How the end of a learner is judged, and what follows from it."""

import json
import os
import shutil
import signal
from pathlib import Path

import pytest
from launch import run_diloco
from launched import SCRIPT, SMALL, events, logs, syncer_pids, training, until
from safetensors.torch import load_file

from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.core.events import Outcome
from diloco._launcher.core.view import View
from diloco._launcher.state.endings import EndingReport, Reports, task_of
from diloco._launcher.state.presence import await_result

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("warm_starts")]

# Every step adds 1 to every weight, so the weights count the steps that are in them.
GRADES = """
import os, sys, time, torch, diloco
assert not os.path.exists("bad node"), "a bad node"
model = torch.nn.ParameterDict({f"w{i}": torch.nn.Parameter(torch.zeros(32, 32)) for i in range(4)})
learner = diloco.Learner(model)
for _ in range(20):
    for one in model.values():
        one.data += 1
    learner.step(tokens=1)
    time.sleep(0.01)
learner.close(finish=True)
open("trained", "w").close()
exec(sys.argv[1])
open("graded", "w").close()
"""
IN_AN_OUTAGE = GRADES.replace(
    "for _ in range(20)",
    "open('joined', 'w').close()\nwhile learner.stats()['state'] != 'away': time.sleep(0.1)\nfor _ in range(20)",
)
WAITS = "while not os.path.exists('go'): time.sleep(0.1)"


@pytest.fixture
def launch(program, tmp_path):
    (tmp_path / "train.py").write_text(GRADES)
    command = ["launch", "--learners", 1, "--preset", "finetune", "--out", "run"]
    return lambda then, *words: program(*command, *words, "train.py", then, module="diloco", cwd=tmp_path)


def steps_in_model(home):
    return round(float(load_file(home / "run/model.safetensors")["w0"].mean()))


def codes(home):
    return json.loads((home / "run/result.json").read_text())["codes"]


@pytest.mark.parametrize("budget", [0, 20])
def test_a_script_may_wait_after_its_training(budget, launch, tmp_path):
    launcher = launch(WAITS, "--hang-s", 4, "--max-tokens", budget)
    launcher.wait_line("[script-idle]", stream="stdout", timeout_s=100)
    until(lambda: not budget or (tmp_path / "run/model.safetensors").exists(), launcher.tail)
    (tmp_path / "go").touch()
    assert launcher.wait() == 0 and (tmp_path / "graded").exists() and steps_in_model(tmp_path) == 20


def test_a_script_that_stays_idle_after_its_training_is_ended(launch, tmp_path):
    launcher = launch("import signal; signal.pause()", "--hang-s", 1)
    assert launcher.wait(100) == 1 and "after its training" in logs(tmp_path / "run")
    assert (codes(tmp_path), steps_in_model(tmp_path)) == (["failed-after-training"], 20)


@pytest.mark.parametrize("then", ["1 / 0", "os.kill(os.getpid(), 9)"])
def test_a_failure_after_the_training_is_reported_and_trains_nothing_again(then, launch, tmp_path):
    assert launch(then).wait(100) == 1
    assert (codes(tmp_path), steps_in_model(tmp_path)) == (["failed-after-training"], 20)
    assert launch(then).wait(100) == 0 and steps_in_model(tmp_path) == 20
    shutil.rmtree(tmp_path / "run/endings")
    assert launch(then).wait(100) == 1 and steps_in_model(tmp_path) == 40
    assert launch("'mended'").wait(100) == 0 and steps_in_model(tmp_path) == 60


def test_a_learner_that_finishes_during_an_outage_waits_for_the_syncer(launch, tmp_path):
    (tmp_path / "train.py").write_text(IN_AN_OUTAGE)
    launcher = launch("pass", "--setting", "heartbeat_timeout_s=3")
    until((tmp_path / "joined").exists, launcher.tail)
    (syncer,) = syncer_pids(tmp_path / "run")
    os.kill(syncer, signal.SIGSTOP)
    try:
        until(lambda: "[long-wait]" in logs(tmp_path / "run") or (tmp_path / "trained").exists(), launcher.tail)
    finally:
        os.kill(syncer, signal.SIGCONT)
    assert launcher.wait(100) == 0 and steps_in_model(tmp_path) == 20


@pytest.mark.parametrize(("shards", "end"), [(1, "learner.close()"), (2, "learner.close(3, finish=True)"), (1, "")])
def test_a_launch_without_a_budget_fails_if_its_work_is_not_delivered(launch, tmp_path, shards, end):
    script = IN_AN_OUTAGE.replace("'away'", "'away' and not os.path.exists('graded')")
    (tmp_path / "train.py").write_text(script.replace("learner.close(finish=True)", end))
    launcher = launch("pass", "--shards", shards)
    until((tmp_path / "joined").exists, launcher.tail)
    os.kill(syncer := syncer_pids(tmp_path / "run")[0], signal.SIGSTOP)
    try:
        until(lambda: "so the model lacks its last steps" in logs(tmp_path / "run"), launcher.tail)
    finally:
        os.kill(syncer, signal.SIGCONT)
    assert launcher.wait(100) == 1 and codes(tmp_path) == ["failed-after-training"]
    assert launch("pass", "--shards", shards).wait(100) == 0
    assert all(one.mean() > 0 for one in load_file(tmp_path / "run/model.safetensors").values())


def test_a_launch_fails_if_one_shard_has_missed_the_training(launch, tmp_path):
    (tmp_path / "train.py").write_text(IN_AN_OUTAGE.replace("(finish=", "(3, finish="))
    launcher = launch("pass", "--shards", 2, "--max-tokens", 20)
    until((tmp_path / "joined").exists, launcher.tail)
    os.kill(shard := syncer_pids(tmp_path / "run")[0], signal.SIGSTOP)
    try:
        until((tmp_path / "trained").exists, launcher.tail)
    finally:
        os.kill(shard, signal.SIGCONT)
    assert launcher.wait(100) == 1 and "[shard-behind]" in launcher.tail()
    assert launch("pass", "--shards", 2, "--max-tokens", 20).wait(100) == 1
    (tmp_path / "train.py").write_text(GRADES)
    assert launch("pass", "--shards", 2, "--max-tokens", 40).wait(100) == 0


def test_a_finished_learner_stays_finished_when_its_launcher_dies(launch, tmp_path):
    launcher = launch(WAITS)
    launcher.wait_line("learner-0 finished", stream="stdout", timeout_s=100)
    until((tmp_path / "trained").exists)
    launcher.send_signal(signal.SIGKILL)
    launcher.wait()
    again = launch(WAITS)
    assert again.wait(100) == 0 and "[finished-earlier]" in again.tail(200) and steps_in_model(tmp_path) == 20


def test_an_error_before_the_first_round_of_a_later_launch_passes(launch, tmp_path):
    assert launch("pass").wait(100) == 0
    (tmp_path / "bad node").touch()
    launcher = launch("pass")
    launcher.wait_line("AssertionError: a bad node", stream="stdout", timeout_s=100)  # after the quick restarts
    (tmp_path / "bad node").unlink()
    assert launcher.wait(100) == 0 and steps_in_model(tmp_path) == 40


def test_a_crash_before_the_first_round_leaves_no_run(launch, tmp_path):
    other = "import time, torch, diloco; learner = diloco.Learner(torch.nn.Linear(2, 2)); time.sleep(600)"
    (tmp_path / "train.py").write_text(other)
    launcher = launch("pass")
    until(lambda: events(tmp_path / "run", "init") and list(tmp_path.glob("run/state/fragment-*")), launcher.tail)
    launcher.send_signal(signal.SIGKILL)
    launcher.wait()
    (tmp_path / "train.py").write_text(GRADES)
    assert launch("pass").wait(100) == 0 and steps_in_model(tmp_path) == 20


# Rank 0 stands in for one that waits inside CUDA, where no handler runs. It would be killed only after 30 s.
STRANDED = """
import os, signal, sys, time
if os.environ["RANK"] == "0":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    open("waits", "w").close()
    while not os.path.exists("fails"):
        time.sleep(0.01)
    time.sleep(25)
    open("outlived", "w").close()
while not os.path.exists("waits"):
    time.sleep(0.01)
open("fails", "w").close()
exec(sys.argv[1])
"""


@pytest.mark.parametrize(
    ("end", "code"), [("1 / 0", "failed-before-training"), ("os.kill(os.getpid(), 9)", "too-few-learners")]
)
def test_the_rank_that_ends_first_decides_and_takes_the_others_along(end, code, tmp_path):
    (tmp_path / "train.py").write_text(STRANDED)
    words = ["--learners", 1, "--ranks", 2, "--max-restarts", 0, "--out", "run", "train.py", end]
    done = run_diloco("launch", *words, cwd=tmp_path)
    assert codes(tmp_path) == [code] and "rank 1 of this learner" in done.stderr, logs(tmp_path / "run")
    assert not (tmp_path / "outlived").exists()


@pytest.mark.parametrize(
    ("hosts", "returncode", "how"),
    [
        ([(Outcome.FAILED, 2), (Outcome.KILLED, 1)], 70, Outcome.KILLED),
        ([("", 0), (Outcome.FAILED, 1)], 137, Outcome.FAILED),
        ([(Outcome.FAILED, 1), (Outcome.WENT_BACK, 2)], 70, Outcome.WENT_BACK),
        ([(Outcome.FINISHED, 1), ("", 0)], 0, Outcome.KILLED),
        ([(Outcome.FINISHED, 1), (Outcome.FINISHED, 2)], 0, Outcome.FINISHED),
        ([], 71, Outcome.HUNG),
    ],
)
def test_the_host_that_ends_first_decides(hosts, returncode, how, tmp_path):
    reports = Reports(RunDirectory(tmp_path), "a", 2)
    for node, (its_end, time) in enumerate(hosts):
        reports.write(node, EndingReport(how=its_end, time=time))
    assert reports.outcome(returncode) is how


@pytest.mark.parametrize(
    ("first", "has_finished"),
    [(EndingReport(True, "task"), True), (EndingReport(), True), (EndingReport(True, ""), False)],
)
def test_a_learner_on_two_hosts_runs_again_if_the_first_has_not_delivered(first, has_finished, tmp_path):
    reports = Reports(RunDirectory(tmp_path), "a", 2)
    reports.write(0, first), reports.write(1, EndingReport(True, "task"))
    assert reports.has_finished("task") == has_finished and not reports.has_finished("another")


def test_a_launch_that_ends_while_merging_is_paused_says_what_the_model_lacks(program, nobody, tmp_path):
    launcher = program(
        "launch", "--learners", 1, *SMALL, "--out", "run", SCRIPT, nobody, ".", module="diloco", cwd=tmp_path
    )
    training(tmp_path / "run", "learner-0")
    assert run_diloco("ctl", tmp_path / "run", "pause").returncode == 0
    launcher.send_signal(signal.SIGTERM)
    assert launcher.wait() == 143 and "[work-dropped]" in launcher.tail(200)


def test_a_stop_from_another_directory_says_where_the_paths_start(program, nobody, tmp_path):
    words = ["--learners", 1, *SMALL, "--out", "run", SCRIPT, nobody, "."]
    launcher = program("launch", *words, module="diloco", cwd=tmp_path)
    training(tmp_path / "run", "learner-0")
    said = run_diloco("stop", ".", cwd=tmp_path / "run").stdout.splitlines()
    assert launcher.wait() == 0
    assert said[-2] == f"The launcher's paths start from {tmp_path}." and "run/model" in said[-1]


def test_stored_records_of_a_launch_are_still_read():
    run = RunDirectory(Path(__file__).parents[2] / "released/records-1")
    reports = Reports(run, "learner-0", 1)
    assert reports.outcome(0) is Outcome.FAILED and await_result(run)["codes"] == ["failed-after-training"]
    assert [report.task for report in reports.read()] == [task_of(["-m", "train"], View())]


FAILS_ONCE = """
import os, time, torch, diloco
from torch.distributed.fsdp import fully_shard
torch.distributed.init_process_group("gloo")
model = fully_shard(torch.nn.Linear(4, 4))
optimizer = diloco.DiLoCoOptimizer(torch.optim.Adam(model.parameters()), model, tokens=lambda: 1)
steps = {"made": 0}
optimizer.recover(own={"steps": type("Steps", (), {"state_dict": steps.copy, "load_state_dict": steps.update})})
found = [steps["made"], *(int(state["step"]) for state in optimizer.state.values())]
print(found, file=open(f"found-{os.environ['RANK']}", "a"), flush=True)
for _ in range(42):
    model(torch.ones(4)).sum().backward()
    steps["made"] += 1
    optimizer.step()
    time.sleep(0.02)
assert found[0], "a bad batch"
optimizer.close(finish=True)
"""


def test_an_island_whose_script_fails_is_restarted_with_its_state(launch, tmp_path):
    (tmp_path / "train.py").write_text(FAILS_ONCE)
    assert launch("", "--ranks", 2, "--setting", "sync_every=4").wait(200) == 0, logs(tmp_path / "run")
    assert [(tmp_path / f"found-{rank}").read_text() for rank in range(2)] == ["[0]\n[42, 42, 42]\n"] * 2
