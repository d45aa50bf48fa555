"""A loop around accelerate that is restarted or continued keeps its earlier checkpoints and its variables."""

import json
import math
import os
import pickle
import re
import runpy
import shutil
from contextlib import closing, contextmanager
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed.checkpoint as dcp
from launch import run_diloco
from launched import has_merged_all, logs
from safetensors.torch import load_file

from diloco._learner.parts.ranks import Ranks
from diloco.integrations._shared.evaluations import SyncMark
from diloco.integrations._unchanged.loop.catch_up import _Record
from diloco.integrations._unchanged.loop.file_calls import FileCalls
from diloco.integrations._unchanged.loop.files import Files
from diloco.integrations._unchanged.loop.plateau import Plateau
from diloco.integrations._unchanged.loop.source import Extent, training_loops
from diloco.integrations._unchanged.loop.variables import Variables

pytestmark = [pytest.mark.timeout(600), pytest.mark.frameworks]
RELEASED = Path(__file__).parents[2] / "released"

# An epoch has 21 batches, and so 11 steps.
SET_UP = """
import copy, json, math, os, shutil, sys, time, accelerate, torch
epochs, kill_at = map(int, sys.argv[1:])
accelerator, net = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2), torch.nn.Linear(2, 2)
loader = torch.utils.data.DataLoader(torch.randn(84 * accelerator.num_processes, 2), 4)
model, optimizer, loader = accelerator.prepare(net, torch.optim.Adam(net.parameters()), loader)
is_mortal = True

def train_on(batch, steps):
    if steps == kill_at and is_mortal and not os.path.exists("before"):
        os.system("cp -r out before")
        os.kill(os.getpid(), 9)
    with accelerator.accumulate(model):
        accelerator.backward(model(batch).sum())
        optimizer.step(), optimizer.zero_grad()
    time.sleep(0.03)
"""
# This is the form of transformers' run_clm_no_trainer.py.
BY_STEPS = """
def main():
    completed_steps, starting_epoch, max_train_steps = 0, 0, epochs * math.ceil(len(loader) / 2)
    for epoch in range(starting_epoch, epochs):
        active_dataloader = loader
        for step, batch in enumerate(active_dataloader):
            train_on(batch, completed_steps)
            if accelerator.sync_gradients:
                completed_steps += 1
            if completed_steps % 4 == 0 and accelerator.sync_gradients:
                output_dir = f"out/step_{completed_steps}"
                accelerator.save_state(output_dir)
            if completed_steps >= max_train_steps:
                break
        if epoch < epochs - 1:
            unwrapped_model = accelerator.unwrap_model(model)
        accelerator.save_state(output_dir=f"out/epoch_{epoch}")
    unwrapped_model = accelerator.unwrap_model(model)
    torch.save({"steps": completed_steps, **unwrapped_model.state_dict()}, "final.pt")
main()
"""
# The weights' loss is lowest after the second epoch. Until a step is made, it stays the same.
KEEPS_BEST = """
class Stopper:
    def __init__(self):
        self.best, self.bad = None, 0
    def improves(self, loss):
        self.best, self.bad = (loss, 0) if self.best is None or loss < self.best else (self.best, self.bad + 1)
        return not self.bad

os.makedirs("out", exist_ok=True)
stopper, steps, history, first = Stopper(), 0, [], net.bias[0].item()
for epoch in range(epochs):
    for batch in loader:
        train_on(batch, steps)
        steps += 1
    history.append(abs(first - net.bias[0].item() - 0.02))
    torch.save(net.state_dict(), f"out/{epoch}.pt")
    if epoch >= 2:
        os.remove(f"out/{epoch - 2}.pt")
    with open("out/log", "a") as log:
        print(epoch, file=log)
    if stopper.improves(history[epoch]):
        best_state = copy.deepcopy(net.state_dict())
        shutil.copyfile(f"out/{epoch}.pt", "out/best.pt")
    if stopper.bad >= 3:
        break
torch.save(best_state, "final.pt")
json.dump(history, open("history", "w"))
"""
# Its best epoch is the third, and its files name the process that wrote them. It stops early.
ROTATES = """
import numpy, pathlib
me = os.environ["DILOCO_LEARNER_ID"]
is_mortal, out = me == "MORTAL", pathlib.Path("out")
out.mkdir(exist_ok=True)
log, best, best_path = open(out / "log", "w"), math.inf, None
print("header", file=log)
for epoch in range(epochs):
    for batch in loader:
        os.system(f"touch {me}; until [ -e learner-0 -a -e learner-1 ]; do sleep 0.1; done")
        train_on(batch, epoch)
    loss = abs(epoch - 2)
    print(epoch, me, os.getpid(), file=log)
    torch.save(net.state_dict(), out / f"epoch_{epoch}")
    for old in sorted(out.glob("epoch_*"), key=os.path.getmtime)[:-2]:
        old.unlink()
    if loss < best:
        if best_path:
            best_path.unlink()
        best, best_path, best_pids = loss, out / f"best_{epoch}_{os.getpid()}", numpy.full(2, os.getpid())
        torch.save(net.state_dict(), best_path)
    if epoch == 7:
        break
net.load_state_dict(torch.load(best_path))
print(best_pids[0], file=log)
log.close()
"""
# Its loss falls with every step.
BY_HISTORY = """
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict  # as in save_state() under FSDP2
os.makedirs("out", exist_ok=True)
losses, steps, best, bad, first = [], 0, math.inf, 0, net.bias[0].item()
for epoch in range(epochs):
    for batch in loader:
        train_on(batch, steps)
        steps += 1
    get_optimizer_state_dict(net, optimizer.optimizer)
    losses.append(net.bias[0].item())
    best, bad = (losses[epoch], 0) if losses[epoch] < best else (best, bad + 1)
    if STOPS:
        break
json.dump(losses, open("history", "w"))
"""
PLATEAU = "epoch - losses.index(min(losses)) >= 2"


@pytest.fixture
def launch(warm_starts, tmp_path, monkeypatch):
    def run(loop, epochs, kill_at=-1, words="--learners 1", warns=False, status=0, sync_every=3):
        Path("loop.py").write_text(SET_UP + loop)
        words = (
            f"launch --trainer --out run --preset finetune --setting sync_every={sync_every} {words} loop.py".split()
        )
        done = run_diloco(*words, epochs, kill_at, cwd=tmp_path, timeout_s=300)
        said = done.stdout + done.stderr
        assert (done.returncode, "state-not-restored" in said) == (status, warns), said + logs(tmp_path / "run")
        return said

    monkeypatch.chdir(tmp_path)
    return run


def checkpoints(folder="out"):
    return {file.parent.name: file.read_bytes() for file in Path(folder).glob("*/model.safetensors")}


def test_checkpoints_by_steps_and_epochs_outlast_a_kill_and_later_launches(launch):
    assert "with 1 learner restart" in launch(BY_STEPS, 3, kill_at=31)
    before, first = checkpoints("before"), checkpoints()
    del before["step_28"]  # The kill may have lost that step.
    assert len(before) == 8 and before.items() < first.items()
    launch(BY_STEPS, 4)
    second = checkpoints()
    assert first.items() < second.items() and torch.load("final.pt")["steps"] == 44
    assert second.keys() == {*(f"step_{n}" for n in range(4, 45, 4)), *(f"epoch_{n}" for n in range(4))}
    launch(BY_STEPS + "# The script is edited, and so runs again.", 4)
    assert checkpoints() == second


def test_several_learners_and_ranks_keep_what_an_earlier_launch_saved(launch):
    launch(BY_STEPS, 2, words="--learners 1 --ranks 2")
    first = checkpoints()
    launch(BY_STEPS, 5, words="--learners 2 --ranks 2")
    assert first.items() < checkpoints().items() and {"step_24", "epoch_2", "epoch_4"} < checkpoints().keys()


@pytest.mark.parametrize("batches", [15, 0], ids=["within-an-epoch", "losing-an-epochs-end"])
def test_a_killed_loop_keeps_its_best_model_and_stops_when_it_would_have(launch, batches):
    assert "with 1 learner restart" in launch(KEEPS_BEST, 9, kill_at=4 * 21 + batches)
    history = json.loads(Path("history").read_text())
    assert len(set(history)) == 5 and min(history) == history[1]
    assert sorted(file.name for file in Path("out").iterdir()) == ["3.pt", "4.pt", "best.pt", "log"]
    assert Path("out/log").read_text().split() == list("01234")
    for name in ("3.pt", "best.pt"):
        assert Path("out", name).read_bytes() == Path("before", name).read_bytes()
    torch.testing.assert_close(torch.load("final.pt"), torch.load("before/best.pt"), rtol=0, atol=0)


@pytest.mark.parametrize("mortal", ["nobody", "learner-0", "learner-1"])
def test_two_learners_that_are_continued_leave_the_files_of_one_run(launch, mortal):
    launch(loop := ROTATES.replace("MORTAL", mortal), 4, words="--learners 2")
    first = Path("out/log").read_text().splitlines()
    assert first == ["header", *(f"{epoch} learner-0 {first[-1]}" for epoch in range(4)), first[-1]]
    Path("learner-0").unlink(), Path("learner-1").unlink()
    said = launch(loop, 12, kill_at=5, words="--learners 2")
    assert "weights-loaded-late" not in said and ("[restarted]" in said) == (mortal != "nobody")
    lines = Path("out/log").read_text().splitlines()
    assert lines[:6] == first and lines[-1] == first[-1]
    assert [line.split()[:2] for line in lines[6:-1]] == [[epoch, "learner-0"] for epoch in "4567"]
    assert sorted(os.listdir("out")) == [f"best_2_{first[-1]}", "epoch_6", "epoch_7", "log"]


def test_a_second_learner_runs_the_rest_of_the_script_only_if_the_first_is_away(launch, tmp_path):
    loop, own = ROTATES.replace("MORTAL", "learner-0") + "torch.save(1, 'final')", tmp_path / "run/learners/learner-1"
    assert "files-not-kept" not in launch(loop, 2, words="--max-tokens 168") and not any(own.rglob("final"))
    Path("learner-0").unlink(), Path("learner-1").unlink()
    Path("final").unlink()
    assert "[given-up]" in launch(loop, 7, kill_at=3, words="--max-tokens 588 --max-restarts 0")
    assert Path("final").exists() and len(list(Path("out").glob("best_*"))) == 1


def test_the_first_learner_is_restarted_for_the_last_files_when_the_budget_is_spent(launch):
    loop = """
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict  # as in save_state() under FSDP2
if os.environ["DILOCO_LEARNER_ID"] == "learner-0" and not os.path.exists("died"):
    os.system("touch died; until [ -e spent ]; do sleep 0.1; done; sleep 1")
    os.kill(os.getpid(), 9)
for epoch in range(epochs):
    for batch in loader:
        train_on(batch, 0)
    get_optimizer_state_dict(net, optimizer.optimizer)
torch.save(net.state_dict(), "final.pt")
os.system("touch spent")
"""
    assert "with 1 learner restart" in launch(loop, 3, words="--max-tokens 252")
    torch.testing.assert_close(torch.load("final.pt"), load_file("run/model.safetensors"), rtol=0, atol=0)


def test_patience_from_a_list_outlasts_repeated_epochs(launch):
    assert "with 1 learner restart" in launch(BY_HISTORY.replace("STOPS", PLATEAU), 6, kill_at=4 * 21 + 15)
    assert len(set(json.loads(Path("history").read_text()))) == 6


def test_a_stop_in_a_repeated_epoch_fails_and_the_advice_completes_the_run(launch):
    said = launch(BY_HISTORY.replace("STOPS", "losses[0] < first - 0.025"), 6, kill_at=4 * 21 + 15, status=1)
    assert "a number that counts its bad epochs" in said and "stopped the run early" not in said
    launch(BY_HISTORY.replace("STOPS", "bad >= 2"), 6)
    assert len(set(json.loads(Path("history").read_text()))) == 6


@pytest.mark.parametrize(("stops", "status"), [(PLATEAU, 1), ("bad >= 2", 0)], ids=["list", "number"])
def test_epochs_that_the_first_learner_has_missed_do_not_end_the_run(launch, stops, status):
    comes_late = """
def meet():
    if me == "learner-1" and steps >= 4 * 21 + 10:
        os.system("touch ahead; [ -e history ] || sleep 1")
    if me == "learner-0" and epoch >= 4:
        os.system("touch history")
if (me := os.environ["DILOCO_LEARNER_ID"]) == "learner-0":
    os.system("until [ -e ahead ]; do sleep 0.1; done; sleep 1")
"""
    loop = BY_HISTORY.replace("STOPS", stops).replace("steps += 1", "steps += 1; meet()")
    said = launch(comes_late + loop, 7, words="--learners 2", status=status)
    assert "stopped the run early" not in said and ("counts its bad epochs" in said) == bool(status)
    assert (len(json.loads(Path("history").read_text())) < 7) == bool(status) and "[epochs-missed]" in said


def test_epochs_that_are_shorter_than_a_sync_are_no_plateau(launch):
    loop = BY_HISTORY.replace("STOPS", "bad >= 1 or epoch == 4") + "torch.nn.init.zeros_(net.bias)"
    launch(loop, 9, sync_every=100)
    assert has_merged_all(Path("run"))
    assert len(set(json.loads(Path("history").read_text()))) == 5


SWEEP = """
plain = torch.utils.data.DataLoader(loader.dataset, 4)
for rate in (0.001, 0.002):
    accelerator.free_memory()
    model, loader = accelerator.prepare(net, plain)
    optimizer, bad = accelerator.prepare(torch.optim.Adam(net.parameters(), rate)), 0
    for epoch in range(epochs):
        for batch in loader:
            if rate == 0.002 and accelerator.is_main_process and not os.path.exists("second"):
                torch.save(net.bias.detach().clone(), "second")
            train_on(batch, rate * 1000 * (epoch + 1))
        print(os.environ["DILOCO_LEARNER_ID"], rate, epoch, file=open("log", "a"), flush=True)
        bad += 1
        if bad == 2:
            break
    torch.nn.init.constant_(net.bias, 7)  # as if it loaded its best weights
steps = 0
while steps < 3:
    train_on(torch.ones(2), -2)
    steps += 1
torch.save(net.state_dict(), "final.pt")
"""


@pytest.mark.parametrize(
    ("epochs", "kill_at", "ranks"),
    [(5, -1, 1), (2, -1, 1), (5, 4, 1), (5, -1, 2)],
    ids=["early-stop", "whole", "killed", "islands"],
)
def test_a_sweep_around_the_loop_goes_on_in_the_first_learner(launch, epochs, kill_at, ranks):
    if kill_at > 0:  # in the second training
        launch(SWEEP, epochs, kill_at, words="--learners 2", status=1)
        Path("before").touch()
    said = launch(SWEEP, epochs, kill_at, words=f"--learners 2 --ranks {ranks}")
    assert "[trains-alone]" in said and "weights-loaded-late" not in said and Path("final.pt").exists()
    rows = [f"learner-0 {rate} {epoch}" for rate in (0.001, 0.002) for epoch in (0, 1)]
    assert list(dict.fromkeys(Path("log").read_text().splitlines())) == rows
    assert torch.load("second").tolist() == [7, 7] and load_file("run/model.safetensors")["bias"].max() < 1


def test_a_later_loop_of_another_form_follows_an_early_stop(launch):
    assert "[trains-alone]" in launch(SWEEP.replace("(0.001, 0.002)", "[0.001]"), 5, words="--learners 2")
    assert torch.load("final.pt")["bias"].tolist() == pytest.approx([7, 7], abs=0.01)


def test_a_stop_after_a_plateau_shorter_than_a_sync_fails(launch):
    """Its plateau has 33 steps, in which one of the two fragments is merged."""
    assert "[stopped-within-sync]" in launch(KEEPS_BEST, 9, sync_every=80, status=1) and Path("final.pt").exists()
    said = launch(KEEPS_BEST, 9, sync_every=80)
    assert "made no step in this launch" in said and "tokens" not in said
    assert Path("out/log").read_text().split() == list("01234")


@pytest.mark.parametrize(
    ("losses", "versions", "is_within_sync"),
    [
        ([9, 5, 6], ["00", "00", "10"], True),
        ([9, 5, 6, 7], ["00", "00", "10", "11"], False),
        ([9, 5, 6], ["00", "10", "10"], False),
        ([9, 5, 4], ["00", "00", "10"], False),
        ([9, 5, 6], ["", "", "10"], False),
    ],
    ids=["one-merge", "a-whole-sync", "no-merge", "no-plateau", "after-a-restart"],
)
@pytest.mark.parametrize("kept", [min, list, lambda losses: -torch.tensor(min(losses))])
def test_a_plateau_is_measured_in_merges(losses, versions, is_within_sync, kept):
    seen = []
    plateau = Plateau(lambda: {"kept": kept(seen), "epoch": len(seen)})
    for loss, now in zip(losses, versions, strict=True):
        plateau.before_evaluation(SyncMark(mock.Mock(versions=now.__str__)))
        seen.append(loss), plateau.after_evaluation()
    assert plateau.is_within_sync == is_within_sync


@pytest.mark.parametrize(("entries", "looks"), [(10, 200), (5000, 2)])
def test_a_long_list_of_losses_is_not_read_after_every_batch(entries, looks):
    plateau = Plateau(variables := mock.Mock(return_value={"losses": [1.0] * entries}))
    for _ in range(200):
        plateau.after_batch()
    assert variables.call_count == looks


@pytest.mark.parametrize(("ranks", "exits"), [(1, True), (1, False), (2, False), (2, True)])
def test_a_failure_after_an_early_stop_repeats_no_epoch(launch, ranks, exits):
    loop = f"""
bad = 0
for epoch in range(epochs):
    for batch in loader:
        train_on(batch, 0)
    bad += 1
    if accelerator.is_main_process:
        print(epoch, file=open("log", "a"))
    if bad == 3:
        break
if {exits} and not os.path.exists("missing"):
    sys.exit(1)
accelerator.save(epoch, "missing/final.pt")
accelerator.wait_for_everyone()
"""
    said = launch(loop, 9, words=(words := f"--learners 1 --ranks {ranks}"), status=1)
    assert "[failed-after-training]" in said and "with 0 learner restarts" in said
    os.mkdir("missing")
    assert "made no step in this launch" in launch(loop, 9, words=words)
    assert Path("log").read_text().split() == list("012") and torch.load("missing/final.pt") == 2


def test_a_stage_keeps_the_name_that_its_stored_records_have(launch):
    """A record counts only under an equal name. The digests of random samples depend on the CPU."""
    loop = """
for epoch in range(epochs):
    for batch in loader:
        train_on(batch, 0)
    if epoch == 2:
        break
sys.exit(1)
"""
    stored, records = RELEASED / "stage-1", Path("run/.scripts")
    records.mkdir(parents=True), shutil.copy(stored / "returns", records)
    launch(loop, 9, status=1)
    for name in ("unfinished", "attendance"):
        then, now = (re.sub(r"\[.*\]", "", (one / name).read_text()) for one in (stored, records))
        assert now == then


def test_an_error_that_the_script_has_caught_does_not_stop_the_run(launch):
    loop = """
def main():
    try:
        for epoch in range(epochs):
            for batch in loader:
                train_on(batch, 0)
            assert not os.system("[ -e failed ] || ! touch failed")
            if net.bias[0] > 9:
                break
    except AssertionError:
        return 1
sys.exit(main())
"""
    said = launch(loop, 3)
    assert "with 1 learner restart" in said and "has trained on 252 samples" in said


@pytest.mark.parametrize("ranks", [1, 2])
def test_short_epochs_wait_for_a_first_learner_that_starts_late_and_evaluates_slowly(launch, ranks):
    loop = """
if is_first := os.environ["DILOCO_LEARNER_ID"] == "learner-0":
    os.system("until [ -e begun ]; do sleep 0.1; done; sleep 4")
seen = []
for epoch in range(epochs):
    for batch in loader:
        train_on(batch, 0)
        os.system("touch begun")
    seen.append(int(optimizer.state[net.bias]["step"]))
    time.sleep(2 * is_first)
torch.save(seen, f"steps-{accelerator.process_index}")
"""
    said = launch(loop, 5, words=f"--learners 2 --ranks {ranks}")
    assert "[epochs-missed]" not in said and len(set(torch.load("steps-0")[:4])) == 4


@pytest.mark.parametrize("leaves", ["raise OSError", "break"])
def test_a_failure_within_the_loop_is_no_early_stop(launch, leaves):
    loop = f"""
for batch in loader:
    train_on(batch, 0)
    if fails := os.system("[ -e failed ] || ! grep -q published run/events*.jsonl"):
        os.system("touch failed; sleep 3")
        {leaves}
    time.sleep(0.1)
assert not fails
"""
    if leaves == "break":
        assert "[failed-after-training]" in launch(loop, 1, status=1)
    said = launch(loop, 1)
    assert "has trained on 84 samples" in said and "stopped the run early" not in said


def test_a_loop_that_stops_within_an_epoch_may_load_other_weights(launch):
    loop = """
first = copy.deepcopy(net.state_dict())
for batch in loader:
    train_on(batch, 0)
    if net.bias[0] < first["bias"][0] - 0.0045:
        break
net.load_state_dict(first)
torch.save(first, "first.pt")
"""
    assert "[weights-swapped]" not in launch(loop, 1, sync_every=100)
    moved = torch.load("first.pt")["bias"] - load_file("run/model.safetensors")["bias"]
    assert moved.tolist() == pytest.approx([0.005] * 2, rel=0.02)


@pytest.mark.parametrize("words", ["--max-tokens 168", ""], ids=["budget", "epochs"])
def test_the_same_command_repeats_the_end_of_a_script_until_it_succeeds(launch, words):
    loop = BY_HISTORY.replace("STOPS", "bad >= 2") + "torch.save(net.state_dict(), 'missing/final.pt')"
    launch(loop, 2, words=words, status=1)
    trained = load_file("run/model.safetensors")
    assert "[failed-after-training]" in launch(loop, 2, words=words, status=1)
    os.mkdir("missing")
    assert "runs the script again, because" in launch(loop, 2, words=words)
    for found in (torch.load("missing/final.pt"), load_file("run/model.safetensors")):
        torch.testing.assert_close(found, trained, rtol=0, atol=0)
    assert "runs the script again" not in launch(loop, 2, words=words)


def test_a_finished_loop_that_runs_again_repeats_no_line_and_no_removal(launch):
    launch(KEEPS_BEST, 3)
    files = {file: file.read_bytes() for file in Path("out").iterdir()}
    Path("final.pt").unlink()
    launch(KEEPS_BEST + "# The script is edited, and so runs again.", 3)
    assert {file: file.read_bytes() for file in Path("out").iterdir()} == files
    torch.testing.assert_close(torch.load("final.pt"), torch.load("out/best.pt"), rtol=0, atol=0)


def test_going_back_forgets_the_variables_of_the_abandoned_epochs(launch):
    loop = """
import glob
lives = []
for epoch in range(epochs):
    for batch in loader:
        train_on(batch, 0)
        time.sleep(0 if glob.glob("run/snapshots/*-tokens") else 0.5)
    lives.append(os.getpid())
json.dump(lives, open("history", "w"))
"""
    launch(loop, 4, words="--learners 1 --snapshot-every-s 2")
    launch(loop, 5, words=f"--learners 1 --from-snapshot {min(Path('run/snapshots').glob('*-tokens'))}")
    assert len(set(json.loads(Path("history").read_text()))) == 1


def test_a_stage_on_other_data_saves_all_of_its_epochs(launch):
    launch(BY_STEPS, 3, words="--learners 1 --max-tokens 220")
    other = "loader = accelerator.prepare(torch.utils.data.DataLoader(torch.ones(80, 2), 4))"
    launch(other + BY_STEPS.replace("out/", "other/"), 3, words="--learners 1 --max-tokens 440")
    assert {"step_4", "epoch_0", "epoch_1", "epoch_2"} <= checkpoints("other").keys() & checkpoints().keys()


def test_a_variable_that_cannot_be_stored_is_named(launch):
    said = launch(KEEPS_BEST.replace("deepcopy(net.state_dict())", "deepcopy(range(epoch))"), 3, kill_at=36, warns=True)
    assert "would not outlast a restart, because 'best_state' cannot be stored" in said


def test_a_value_that_is_annealed_by_a_counter_comes_to_its_end(launch):
    loop = """
steps, me = 0, os.environ["DILOCO_LEARNER_ID"]
for epoch in range(epochs):
    for batch in loader:
        os.system(f"touch {me}; until [ -e learner-0 -a -e learner-1 ]; do sleep 0.1; done")
        beta = steps / (21 * epochs)
        train_on(beta * batch, 0)
        steps += 1
json.dump(beta, open("beta", "w"))
"""
    launch(loop, 4, words="--learners 2")
    assert 0.85 < json.loads(Path("beta").read_text()) <= 1


def test_checkpoints_go_on_where_accelerate_numbers_them(launch):
    loop = """
accelerator.project_configuration = accelerate.utils.ProjectConfiguration(".", None, True, total_limit=3)
for epoch in range(epochs):
    for batch in loader:
        train_on(batch, 0)
    accelerator.save_state()
"""
    launch(loop, 2)
    first = checkpoints("checkpoints")
    launch(loop, 4, words="--learners 2")
    second = checkpoints("checkpoints")
    assert sorted(second) == [f"checkpoint_{n}" for n in (1, 2, 3)] and second["checkpoint_1"] == first["checkpoint_1"]


def test_a_stored_record_of_a_loop_is_still_read():
    record = _Record.of(torch.load(RELEASED / "loop-1/learner-0.loop"))
    assert (record.epoch, record.counters, record.values["stopper.bad"]) == (5, {"steps": 105}, 3)


def test_a_stored_list_of_a_loops_files_is_still_read(tmp_path):
    files = Files(tmp_path, RELEASED / "loop-1/loop.py.files", "0", leads=False)
    assert {Path("/project/out/log"), Path("/project/out/best.pt")} < files.noted()


def run_loop(folder, text, begin_epoch):
    """Runs a script whose loader has two batches, and first calls `begin_epoch`. A bar stands for a new line."""
    (file := folder / "loop.py").write_text(text.replace("|", "\n"))
    plumbing = {"__name__": "accelerate", "begin": begin_epoch, "find": training_loops}
    exec("class Loader:\n def __iter__(self): begin(find()); yield from (1, 2)", plumbing)
    return runpy.run_path(str(file), {"loader": plumbing["Loader"](), "a": mock.Mock()}, "__main__")


EPOCHS = "for e in range(2):| for b in loader: a.backward(b)| "
CARRIED = {
    "global": "x = 0|def test():| global x| x += a.loss|" + EPOCHS + "test()",
    "local": "def f():| x = 0| for e in range(2):|  for b in loader: a.backward(b)|  x += a.loss| return x|x = f()",
    "argument": "def f(x):| for b in loader:|  a.backward(b)|  x += a.loss / 2| return x|x = 0|"
    "for e in range(2):| x = f(x)",
    "lent": "def f(x):| for b in loader: a.backward(b)|def g(x):| for e in range(2):|  f(x)|  x += a.loss| return x|"
    "x = g(0)",
    "attribute": "class T:| def f(self, e):|  self.e = e|  for b in loader: a.backward(b)|  self.x += a.loss|"
    "t = T()|t.x = 0|for e in range(2):| t.f(e)|x = t.x",
    "beside-a-file": "import csv, os|x = 0|with open(os.devnull, 'w') as f: w = csv.writer(f)|"
    + EPOCHS
    + "x += a.loss| if x:|  with open(os.devnull, 'a') as f: w = csv.writer(f)",
    "module": "import torch|m = None|"
    + EPOCHS
    + "x = a.loss + (m.bias.item() if m else 0)| m = torch.nn.Linear(1, 1)| m.bias.data.fill_(x)",
    "container": "import collections, numpy|h = collections.defaultdict(list)|"
    + EPOCHS
    + "h['l'].append(numpy.float32(a.loss))|x = sum(h['l'] + h['other'])",
}


@pytest.mark.parametrize("text", CARRIED.values(), ids=CARRIED)
def test_a_second_incarnation_gets_the_variables_of_the_first(tmp_path, text):
    def begin_epoch(loops):
        if not incarnations:
            return incarnations.append(Variables(loops, Extent(loops, 1)))
        (variables := incarnations.pop()).loops = loops
        records.append(variables.changed())
        return variables.restore(records[0][0])

    incarnations, records = [], []
    assert [run_loop(tmp_path, f"a.loss = {loss}|{text}", begin_epoch)["x"] for loss in (10, 1)] == [20, 11]
    assert all(values.keys() <= {"x", "h", "m", "t.x", "self.x"} and not lost for values, lost in records)


@pytest.mark.parametrize(
    ("clause", "swallows"),
    [
        ("except OSError: pass", True),
        ("except: print(); raise", False),
        ("except Exception: sys.exit(1)", False),
        ("except KeyboardInterrupt: pass", False),
        ("finally: pass", False),
    ],
)
def test_a_loop_knows_whether_its_errors_may_go_unseen(tmp_path, clause, swallows):
    found, text = [], f"def f():| for b in loader: a.backward(b)|try: pass|except: pass|try: f()|{clause}"
    run_loop(tmp_path, text, lambda loops: found.append(loops[-1].may_swallow_errors()))
    assert found == [swallows]


def test_patience_is_what_decides_the_stop_and_counters_are_never_set_back(tmp_path):
    text = (
        "best, bad, rate, n, k = 1e999, 0, 1, 0, 0|for e in range(1):| for b in loader:|  a.backward(b)|  k += 1|"
        "  if a.sync_gradients: n += 1| rate, k = rate / k, 0|"
        " if b < best: best, bad = b, 0| else: bad += 1| if bad > 2: break"
    )

    def begin_epoch(loops):
        variables = Variables(loops, Extent(loops, 4))
        found.extend([variables.patience(), variables.counters])

    found = []
    run_loop(tmp_path, text, begin_epoch)
    assert found == [{"best": math.inf, "bad": 0}, {"n": 4}]


@pytest.fixture
def incarnation(tmp_path, monkeypatch):
    """Gives the block the files of one incarnation of a learner, in a working directory that has d/old.npy."""

    @contextmanager
    def live(*, leads):
        files = Files(tmp_path / f"learner-{leads}", tmp_path / "journal", "0", leads=leads)
        with closing(FileCalls(files)) as calls:
            calls.replace_all()
            yield files

    for name in ("work", "alone"):
        (tmp_path / name / "d").mkdir(parents=True)
        (tmp_path / name / "d/old.npy").write_text("old")
    monkeypatch.chdir(tmp_path / "work")
    return live


def tree():
    return {str(file): file.is_dir() or file.read_bytes() for file in Path().rglob("*")}


@pytest.mark.parametrize("leads", [True, False], ids=["repeating", "second-learner"])
@pytest.mark.parametrize(
    "line",
    [
        "numpy.save('d/old', 1); Path('d/new').touch()",
        "with open(file='d/old.npy', mode='a') as f: f.write('er')",
        "with open('d/old.npy', 'r+') as f: f.write('a')",
        "Path('new').write_text('new'); os.replace('new', 'd/old.npy')",
        "with tempfile.NamedTemporaryFile(dir='d', delete=False) as f: f.write(b'new')|os.replace(f.name, 'd/old.npy')",
        "os.mkdir('e'); t = tempfile.mkdtemp(dir='e'); Path(t, 'new').touch(); os.rename(t, 'e/f')",
        "with tempfile.TemporaryDirectory() as t: Path(t, 'a').touch(); assert not os.system(f'test -e {t}/a')",
        "shutil.copytree('d', 'e'); shutil.copy2('e/old.npy', 'f'); os.remove('e/old.npy'); os.rmdir('e')",
        "shutil.rmtree('d'); os.makedirs('d/new')",
        "Path('d/new').touch(); shutil.move('d', 'e'); assert len(list(os.walk('.'))) == 2 and os.listdir() == ['e']",
        "os.rename('d/old.npy', 'd/new'); os.symlink('new', 'd/old.npy'); os.link('d/new', 'hard')",
        "Path('d/new').touch(); os.symlink('new', 'd/link'); shutil.copytree('d', 'e', symlinks=True)",
        "import tarfile|with tarfile.open('t.tar', 'w') as t: pass",
        "exec(compile('open(\"new\", \"w\")', '/lib/site-packages/own.py', 'exec'), {'__name__': 'own'})",
        "os.mkdir('e'); Path('e/a.pt').touch(); Path('d/b.pt').touch(); assert len(list(Path().glob('*/*.pt'))) == 2",
        "Path('s').write_bytes(st.save({'a': torch.ones(1)})); assert st.load_file('s')['a'] == 1",
    ],
)
def test_an_overlay_shows_what_the_script_alone_would_see_and_changes_no_file(incarnation, tmp_path, line, leads):
    text = f"import os, shutil, tempfile, numpy, torch, safetensors.torch as st|from pathlib import Path|{line}"
    (script := tmp_path / "script.py").write_text(text.replace("|", "\n"))
    with incarnation(leads=leads) as files:
        files.switch(lambda: leads)
        runpy.run_path(str(script))
        seen = tree()
    assert tree() == {"d": True, "d/old.npy": b"old"}
    os.chdir("../alone")
    runpy.run_path(str(script))
    assert seen == tree()


def test_a_path_decides_whether_a_second_learner_writes_a_real_file(incarnation, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", "/home/user"), monkeypatch.setenv("HF_HOME", "/scratch/hub")
    of_script = ["out/best.pt", "/tmp/results/best.pt", "/home/user/out/log", "/scratch/out/log", "../out/log"]
    of_others = ["/home/user/.triton/a", "/scratch/hub/a", "wandb/a", "__pycache__/a", "/tmp/torchinductor_user/a"]
    of_others += [f"{tmp_path.parent}/{name}" for name in ("state/learners/a", "run.json.tmp.1", "learner-0.lock")]
    with incarnation(leads=False) as files:
        found = [name for name in (*of_script, *of_others, os.devnull) if files.is_the_scripts(Path(name).resolve())]
    assert found == of_script


def test_a_second_learner_loads_the_model_and_the_tokenizer_that_it_has_saved(incarnation):
    from tokenizers import Tokenizer, models
    from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast
    from unchanged.counting_task import make_model

    tokenizer = PreTrainedTokenizerFast(tokenizer_object=Tokenizer(models.WordLevel({"a": 0, "b": 1}, "a")))
    with incarnation(leads=False) as files:
        files.switch(None)
        for one in (tokenizer, model := make_model()):
            one.save_pretrained(FileCalls(files).destination("best"))
        assert AutoModelForCausalLM.from_pretrained("best").lm_head.weight.equal(model.lm_head.weight)
        assert AutoTokenizer.from_pretrained("best").encode("b") == [1]
    assert os.listdir() == ["d"]


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_second_learners_distributed_checkpoint_stays_in_its_view(incarnation):
    with incarnation(leads=False) as files:
        files.switch(None)
        dcp.save({"a": torch.ones(1)}, checkpoint_id="shards")
        dcp.load(state := {"a": torch.zeros(1)}, checkpoint_id="shards")
    assert state["a"] == 1 and os.listdir() == ["d"]


def test_what_precedes_the_loop_changes_only_the_files_that_are_not_the_loops(incarnation):
    for number in "12":
        with incarnation(leads=True) as files:
            Path("settings").write_text(number), Path("rows").write_text("header ")
            files.discard(Ranks()), files.switch(None)
            with Path("rows").open("a") as rows:
                rows.write(number)
            assert pickle.loads(pickle.dumps(open)) is open
    assert (Path("settings").read_text(), Path("rows").read_text()) == ("2", "header 12")


def test_the_rest_of_a_script_is_real_when_it_leaves_a_repeated_epoch(incarnation, tmp_path):
    text = f"import shutil|{EPOCHS}shutil.move('d/old.npy', 'best')| break|shutil.copy('best', 'final')"
    with incarnation(leads=True) as files:
        run_loop(tmp_path, text, lambda loops: files.switch(loops[-1].is_running))
    assert tree() == {"d": True, "d/old.npy": b"old", "final": b"old"}
