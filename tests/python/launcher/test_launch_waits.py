"""Launches whose steps, links or disks take longer than any fixed wait."""

import os
import re
import threading
import time
from contextlib import closing

import pytest
import torch
from launch import run_diloco
from launched import events, logs, until
from safetensors.torch import load_file
from slurm_cluster import Cluster

from diloco._base.display import units, waiting
from diloco._base.display.status import Display
from diloco._C_light import LearnerState
from diloco._launcher.core.context import Phase
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell import waits

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("warm_starts")]

# Row i of the model counts the training on sample i. Step 46 does not end while the file `pause` exists.
ACCUMULATES = """
import os, signal, time, torch, diloco
torch.distributed.init_process_group("gloo")
model = torch.nn.Embedding.from_pretrained(torch.zeros(60 * 16, 1), freeze=False)
ddp = torch.nn.parallel.DistributedDataParallel(model)
optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), 2), ddp)
loader = diloco.data.ShareLoader(torch.arange(60 * 16), diloco.data.share(), 2)
print(f"starts at {optimizer.recover(data=loader).step} steps", flush=True)
for index, batch in enumerate(loader):
    while index == 45 * 4 + 2 and os.path.exists("pause"):
        if os.path.exists("deaf"):
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        open(f"long-{os.environ['RANK']}", "w").close()
        time.sleep(0.1)
    time.sleep(0.005)
    (-ddp(batch).sum()).backward()
    optimizer.add_tokens(len(batch))
    if index % 4 == 3:
        optimizer.step()
        optimizer.zero_grad()
optimizer.close(finish=True)
"""
ISLAND = ("launch", "--learners=1", "--ranks=2", "--stop-s=1", "--preset=finetune", "--out=run", "train.py")


def stop_in_a_long_step(program, home):
    """Returns the result of `diloco stop`, and how often the launcher has said that a step was given up."""
    (home / "train.py").write_text(ACCUMULATES)
    (home / "pause").touch()
    launcher = program(*ISLAND, module="diloco", cwd=home)
    until(lambda: len(list(home.glob("long-*"))) == 2, launcher.tail, 300)
    done = run_diloco("stop", "run", cwd=home)
    launcher.wait()
    return done, launcher.tail(999).count("learner-0 has stopped without finishing the step under way.")


def test_a_deadline_within_a_long_step_keeps_the_earlier_steps_and_their_state(program, tmp_path):
    out = tmp_path / "run"
    done, notices = stop_in_a_long_step(program, tmp_path)
    assert (done.returncode, notices) == (0, 1), logs(out)
    assert load_file(out / "model.safetensors")["weight"].sum() / 16 > 44.5, logs(out)
    (tmp_path / "pause").unlink()
    assert run_diloco(*ISLAND, cwd=tmp_path).returncode == 0, logs(out)
    assert "starts at 45 steps" in (out / "logs/learner-0.log").read_text()
    assert load_file(out / "model.safetensors")["weight"].min() > 0.5


@pytest.mark.netns
def test_under_slurm_a_deadline_within_a_long_step_keeps_them_too(host, process, cleanup, tmp_path_factory):
    home = tmp_path_factory.mktemp("slurm")
    cleanup.callback((cluster := Cluster(home, host("cluster"), process)).close)
    there = {"env": cluster.env, "place": cluster.host, "cwd": home}
    (home / "train.py").write_text(ACCUMULATES)
    (home / "pause").touch()
    assert run_diloco("launch", "--slurm", "--gpus=0", *ISLAND[1:], **there).returncode == 0
    until(lambda: len(list(home.glob("long-*"))) == 2, lambda: logs(home / "run"), 300)
    assert run_diloco("stop", "run", **there).returncode == 0, logs(home / "run")
    assert load_file(home / "run/model.safetensors")["weight"].sum() / 16 > 44.5, logs(home / "run")


def test_a_stop_that_loses_the_state_says_so(program, tmp_path):
    (tmp_path / "deaf").touch()
    done, notices = stop_in_a_long_step(program, tmp_path)
    assert done.returncode == 1 and "[stop-cut-short]" in done.stderr and not notices, logs(tmp_path / "run")


# Rank 0 notes the weights that it starts with, and the bytes that it has received until then.
NOTES_ITS_START = """
import os, sys, time, torch, diloco
from torch.distributed.fsdp import fully_shard
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(1024, 64) for _ in range(8))).to(getattr(torch, sys.argv[1]))
model.register_buffer("count", torch.tensor(0))
if os.environ["WORLD_SIZE"] != "1":
    torch.distributed.init_process_group("gloo")
    fully_shard(model)
optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), 0.01), model)
learner = optimizer.learner
weights = {name: getattr(one, "full_tensor", one.clone)() for name, one in model.state_dict().items()}
if os.environ["RANK"] == "0":
    torch.save((weights, learner.stats()["bytes_in"]), "draft")
    os.replace("draft", "start")
for parameter in model.parameters():
    parameter.grad = parameter.detach().sin()
while True:
    time.sleep(0.02)
    model.count += 1
    optimizer.add_tokens(1)
    optimizer.step()
"""


@pytest.mark.parametrize(("ranks", "dtype"), [(2, "float32"), (1, "bfloat16")])
def test_a_site_continues_from_its_own_copy_and_downloads_nothing_when_it_stops_alone(program, tmp_path, ranks, dtype):
    def launch(site, *words):
        return program("launch", "--out", site, *words, "train.py", dtype, module="diloco", cwd=tmp_path)

    def train():
        first = launch("paris", "--learners=0", "--listen=127.0.0.1:0", "--preset=auto")
        first.wait_line("lets another site join", stream="stdout")
        if not (tmp_path / "lyon.invite").exists():
            run_diloco("invite", "paris", "lyon", cwd=tmp_path)
        merges = len(events(tmp_path / "paris", "merge"))
        joined = launch("lyon", "--learners=1", f"--ranks={ranks}", "--join=lyon.invite")
        until(lambda: len(events(tmp_path / "paris", "merge")) > merges + 40, lambda: logs(tmp_path / "lyon"), 300)
        return first, joined

    (tmp_path / "train.py").write_text(NOTES_ITS_START)
    launchers = train()
    assert run_diloco("stop", "paris", cwd=tmp_path).returncode == 0
    assert [one.wait() for one in launchers] == [0, 0]
    stopped = {name: one.clone() for name, one in load_file(tmp_path / "paris/model.safetensors").items()}
    (tmp_path / "lyon/logs/fetch.log").unlink()

    _, joined = train()
    weights, received = torch.load(tmp_path / "start")
    torch.testing.assert_close(weights, stopped, rtol=0, atol=0)
    assert received < 4 * 1024 * 64 / ranks  # That is one matrix.
    assert run_diloco("stop", "lyon", cwd=tmp_path).returncode == 0, joined.tail()
    assert not (tmp_path / "lyon/logs/fetch.log").exists(), joined.tail()
    assert load_file(tmp_path / "lyon/model.safetensors")["count"] > stopped["count"]


def test_a_deadline_that_is_too_short_is_named_with_one_that_is_long_enough(monkeypatch):
    def warning(stop_s, save_s):
        return waits.short_deadline(LaunchOptions([], "", 2, 4, 1, None, None, stop_s, save_s=save_s), view, True)

    monkeypatch.setattr(waits, "time_to_write", lambda _, size: size / 250e6)
    view = View({"learner-0": LearnerState("1", 9, True, False, True, step_s=90, upload_s=32)}, size=32 * 10**9)
    stop_s, save_s = map(int, re.findall(r"--s\w+-s (\d+)", warning(60, 120)))
    assert stop_s > 2 * 90 + 32 + 128e9 / 250e6 and not warning(stop_s, save_s)


def test_a_starting_learner_is_not_shown_as_ending_because_its_earlier_process_has_left(monkeypatch, tmp_path):
    def shown_after(*members):
        before = len(lines)
        for member in members:
            shown.follow(Phase.STARTING, View({"learner-0": member}, size=1000), ["learner-0"])
        return until(lambda: lines[before:])[0]

    monkeypatch.setattr(waiting, "_FIRST_S", 0)
    options, lines = LaunchOptions([], str(tmp_path), 1, 1, 1, None, None, 60), []
    left = LearnerState("1", 9, connected=False, delivered=True, merged=True)
    with closing(waits.Waits(options, lines.append)) as shown:
        assert "the syncer to start" in shown_after(left)
        assert "the scripts to end" in shown_after(left._replace(connected=True, delivered=False), left)


def test_the_launcher_goes_on_while_it_measures_the_disk(monkeypatch):
    written = threading.Event()
    monkeypatch.setattr(waits, "time_to_write", lambda *_: written.wait(30) + 1000)
    check = waits.DeadlineCheck(LaunchOptions([], "", 1, 1, 1, None, None, 60), on_cluster=True)
    view = View({"learner-0": LearnerState("1", 9, True, False, True)}, size=10**9)
    assert not check.warning(view)
    written.set()
    assert "[short-stop]" in until(lambda: check.warning(view)) and not check.warning(view)


@pytest.mark.parametrize(
    ("phase", "running", "is_away", "wanted"),
    [
        (Phase.STARTING, 0, False, "the syncer to answer: "),
        (Phase.DRAINING, 1, False, "the learners to finish their steps: "),
        (Phase.DRAINING, 1, True, "the scripts to end: "),
        (Phase.SAVING, 0, False, "the model: "),
        (Phase.SAVING, 0, True, "the syncer to answer: "),
    ],
)
def test_a_joined_site_shows_what_it_waits_for(monkeypatch, tmp_path, capsys, phase, running, is_away, wanted):
    monkeypatch.setattr(waiting, "_FIRST_S", 0)
    options = LaunchOptions([], str(tmp_path), 1, 1, 1, None, None, 60, join="127.0.0.1:1", site="lyon")
    view, said = View({"lyon.learner-0": LearnerState("1", 9, True, False, True)}, size=1000), threading.Event()
    with closing(waits.Waits(options, lambda line: (Display().say(line), said.set()))) as shown:
        shown.follow(phase, view, options.names[:running], is_away=is_away)
        until(said.is_set)
    assert capsys.readouterr().out.startswith(f"The launcher is waiting for {wanted}")


def test_a_site_waits_for_the_learners_state_only_while_that_is_written(monkeypatch, tmp_path):
    monkeypatch.setattr(waiting, "_FIRST_S", 0)
    options, said = LaunchOptions([], str(tmp_path), 1, 1, 1, None, None, 60), []
    options.directory.learner_states.mkdir(parents=True)
    (state := options.directory.learner_states / "state").write_bytes(bytes(500))
    os.utime(state, (time.time() + 600,) * 2)
    with closing(waits.Waits(options, said.append)) as shown:
        shown.follow(
            Phase.DRAINING, View({"learner-0": LearnerState("1", 9, True, False, True)}, size=1000), ["learner-0"]
        )
        gone = View({"learner-0": LearnerState("1", 9, False, True, True)}, size=1000)
        shown.follow(Phase.DRAINING, gone, ["learner-0"])
        until(lambda: any(f"store their state and end: 500 B of about {units.size(2000)}" in line for line in said))
