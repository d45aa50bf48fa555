"""What the learners of a loop have in common: the numbers, the end, and the decisions of the owner."""

import json
import math
import os
import signal
import time

import pytest
import torch
from launched import status_of, syncer_pids
from safetensors.torch import load_file

from diloco._loop.schedule import FirstValues, LoopSchedule

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("warm_starts")]


def test_the_work_of_a_killed_learner_is_made_up_at_the_present_learning_rate(site):
    run = site("""
optimizer = wrapped()
optimizer.inner.register_step_pre_hook(lambda inner, *_: fact(step=step, rate=inner.param_groups[0]["lr"]))
for step in optimizer.steps(150):
    optimizer.param_groups[0]["lr"] = 1e-3 * (1 - step / 150)
    if step > 60 and os.environ["DILOCO_SHARE"] == "1/2":
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
    train()
    if step == 149:
        torch.save(model.state_dict(), "last.pt")
fact(ended=True)
""").launch("--learners 2 --max-restarts 0", MEET=2, PACE=0.02)
    run.launcher.wait(200)
    own = [one for one in run.facts("step") if one["who"] == "learner-0 0"]
    lost = {one["step"] for one in run.facts("step") if one["who"] == "learner-1 0"} & {one["step"] for one in own}
    assert lost and {one["step"] for one in run.facts("step")} == set(range(150)) and len(run.facts("ended")) == 1
    assert [one["rate"] for one in own] == sorted((one["rate"] for one in own), reverse=True)
    assert all(one["rate"] < 0.6e-3 for one in own if one["step"] in lost) and own[-1]["step"] == 149
    exported = load_file(run.out / "model.safetensors")
    torch.testing.assert_close(dict(torch.load(run.folder / "last.pt")), exported, rtol=0, atol=0)


def test_a_script_that_resumes_by_itself_keeps_its_objects_and_the_exact_rates_after_a_stop(site):
    run = site("""
optimizer, loader, notes, start = wrapped(), DataLoader(table(50 * 16, 0), 16), {"epochs": []}, 0
scheduler = lr_scheduler.LinearLR(optimizer, 1, 0, 300)
if os.path.exists("last.pt"):
    start, *states = torch.load("last.pt")
    optimizer.load_state_dict(states[0]), scheduler.load_state_dict(states[1])
for epoch in optimizer.epochs(6, loader, start=start, keep=notes):
    for batch in loader:
        fact(number=optimizer.position, rate=scheduler.get_last_lr()[0], start=start)
        train(batch)
        scheduler.step()
    for _ in optimizer.pause():
        notes["epochs"].append(epoch)
        torch.save((epoch + 1, optimizer.state_dict(), scheduler.state_dict()), "last.pt")
        fact(saved=epoch)
fact(epochs=notes["epochs"])
""").launch("--learners 2", MEET=2, PACE=0.05)
    run.wait_for("saved", 2)
    run.stop(), run.end()
    run.launch("--learners 2", PACE=0.02).end()
    assert run.facts("epochs")[0]["epochs"][:2] == [0, 1]
    later = [one for one in run.facts("rate") if one["start"] and one["number"] >= 200]
    assert later and all(one["rate"] == pytest.approx(2e-3 * (1 - one["number"] / 300)) for one in later)


def test_a_stop_lets_the_iteration_of_the_last_step_end(site):
    run = site("""
optimizer = wrapped()
for step in optimizer.steps(10**6):
    fact(began=step)
    train()
    optimizer.report("twice", 2 * step)
    fact(finished=step)
fact(ended=True)
""").launch("--learners 2", MEET=2, PACE=0.02)
    run.wait_for("began", 20)
    run.stop(), run.end()
    assert len(run.facts("began")) == len(run.facts("finished")) and not run.facts("ended")


def test_a_scheduler_that_is_given_its_position_has_the_rate_of_each_step_after_a_stop_and_lost_work(site):
    run = site("""
optimizer = wrapped()
scheduler = lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 8)
for step in optimizer.steps(160):
    fact(step=step, rate=optimizer.param_groups[0]["lr"])
    train()
    scheduler.step((step + 1) / 20)
    if step > 60 and os.environ["DILOCO_SHARE"] == "1/2" and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
""").launch("--learners 2", MEET=2, PACE=0.1)
    run.wait_for("rate", 30)
    run.stop(), run.end()
    stopped_at = len(run.facts("rate"))
    run.launch("--learners 2", PACE=0.1).end()
    steps, on_time = run.facts("rate"), []
    for at, one in enumerate(steps[stopped_at:], stopped_at):  # Work that is made up for has the present rate.
        began = next(place for place, other in enumerate(steps) if other["pid"] == one["pid"])
        known = steps[:began] + [other for other in steps[began:at] if other["pid"] == one["pid"]]
        on_time += [one] * all(other["step"] < one["step"] for other in known)
    assert len({one["pid"] for one in steps}) == 5 and 80 < len(on_time) < len(steps) - stopped_at
    for one in on_time:
        assert one["rate"] == pytest.approx(1e-3 * (1 + math.cos(math.pi * one["step"] / 160))), one


def test_a_decay_that_falls_into_late_work_is_not_lost():
    """The loop keeps the present learning rate throughout such an iteration, and StepLR continues from that."""
    optimizer = torch.optim.SGD([torch.zeros(1)], 1.0)
    scheduler, batches = torch.optim.lr_scheduler.StepLR(optimizer, 10, 0.1), (2, 20)
    schedule = LoopSchedule(scheduler, FirstValues(optimizer), 0, lambda: batches)
    schedule.load_state_dict({"calls for each batch": 0.5})
    schedule.follow(0, 19, is_late=True)
    scheduler.step()
    optimizer.param_groups[0]["lr"] = 1.0
    schedule.follow(2, 22)
    schedule.release()
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.1)


@pytest.mark.parametrize(
    ("loop", "end"),
    [
        ("for step in optimizer.steps(500):\n  if step >= 60:\n   break", ""),
        ("for step in optimizer.steps(500):", "  if step == 59:\n   break"),
        (
            "for epoch in optimizer.epochs(9, loader):\n for _ in loader:\n  step = optimizer.position",
            " if epoch == 1:\n  break",
        ),
    ],
    ids=["before the step", "after the step", "after an epoch"],
)
def test_every_iteration_before_a_break_is_merged_although_a_learner_was_killed(site, loop, end):
    run = site(f"""
optimizer, loader = wrapped(), DataLoader(table(30 * 16, 0), 16)
{loop}
  if step > 40 and os.environ["DILOCO_SHARE"] == "1/2" and not os.path.exists("killed"):
    open("killed", "w").close()
    os.kill(os.getpid(), 9)
  train()
  fact(step=step)
{end}
""").launch("--learners 2", MEET=2, PACE=0.02)
    assert "finished-late" not in run.end()
    made = {one["step"] for one in run.facts("step")}
    assert (run.folder / "killed").exists() and set(range(60)) <= made <= set(range(70))
    assert json.loads((run.out / "result.json").read_text())["gain"]["tokens"] >= 60 * (16 if "epochs" in loop else 1)


@pytest.mark.parametrize(
    "loop",
    [
        "for step in optimizer.steps(500):",
        "for epoch in optimizer.epochs(1, loader):\n for step, _ in optimizer.enumerate(loader):",
    ],
    ids=["steps", "epochs"],
)
def test_an_owner_that_returns_after_an_early_stop_still_has_one_iteration(site, loop):
    leaving = "\n if step == 60:\n  break" * ("epochs" in loop)
    run = site(f"""
optimizer, loader = wrapped(), DataLoader(table(500 * 16, 0), 16)
if os.path.exists("killed") and os.environ["DILOCO_SHARE"] == "0/2":
    while not os.path.exists("left"):
        pace()
{loop}
  train()
  for _ in optimizer.pause(100):
    fact(evaluated=table_loss(model))
  if step > 20 and os.environ["DILOCO_SHARE"] == "0/2" and not os.path.exists("killed"):
    open("killed", "w").close()
    os.kill(os.getpid(), 9)
  if step == 60:
    open("left", "w").close()
    break{leaving}
fact(ended=step, final=table_loss(model))
""").launch("--learners 2", MEET=2, PACE=0.02)
    run.end()
    assert run.facts("evaluated")[-1]["evaluated"] == run.facts("final")[0]["final"]
    assert [(one["who"], 20 < one["ended"] < 100) for one in run.facts("ended")] == [("learner-0 0", True)]


def test_learners_take_turns_with_the_numbers_while_the_syncer_stands_still(site):
    run = site("optimizer = wrapped()\nfor step in optimizer.steps(500):\n fact(step=step)\n train()")
    run.launch("--learners 2", MEET=2, PACE=0.03).wait_for("step", 60)
    os.kill(syncer := syncer_pids(run.out)[0], signal.SIGSTOP)
    try:
        run.wait_for("step", len(run.facts("step")) + 120)
    finally:
        os.kill(syncer, signal.SIGCONT)
    run.end()
    steps = run.facts("step")
    assert {one["step"] for one in steps} == set(range(500))
    assert len({one["step"] for one in steps[:180]}) == 180 and max(one["step"] for one in steps[:180]) < 300


@pytest.mark.parametrize(
    ("ranks", "made", "decides"),
    [
        (1, "lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)", "scheduler.step(1.0)"),
        (2, "lr_scheduler.StepLR(optimizer, 2, 0.25)", "scheduler.step()"),
        (1, "None", "optimizer.param_groups[0]['lr'] /= 2 if epoch else 1"),
    ],
    ids=["plateau", "island", "by hand"],
)
def test_all_learners_adopt_the_learning_rate_of_a_pause(site, ranks, made, decides):
    run = site(f"""
if {ranks} > 1:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = wrapped()
scheduler, loader = {made}, DataLoader(table({ranks} * 800, 0), 16)
for epoch in optimizer.epochs(4, loader):
    for batch in loader:
        fact(epoch=epoch, rate=optimizer.param_groups[0]["lr"])
        train(batch)
    for _ in optimizer.pause(only_if=os.environ["RANK"] == "0"):
        {decides}
""").launch(f"--learners 2 --ranks {ranks}", MEET=2, PACE=0.03)
    assert "Warning" not in run.end()
    last = {one["who"]: one["rate"] for one in run.facts("rate") if one["epoch"] == 3}
    assert len(last) == 2 * ranks and set(last.values()) == {5e-4}


@pytest.mark.parametrize("by_hand", [False, True], ids=["torch", "by hand"])
def test_a_kept_average_forgets_as_fast_as_alone(site, by_hand):
    """The weights stay at 0, and the average begins at 1."""
    run = site(f"""
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
torch.nn.utils.vector_to_parameters(torch.ones(9999), model.parameters())
average = copy.deepcopy(model) if {by_hand} else AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.99))
{by_hand} or average.update_parameters(model)
torch.nn.utils.vector_to_parameters(torch.zeros(9999), model.parameters())
optimizer = wrapped(1e-9)
for step in optimizer.steps(200, keep=[average]):
    train()
    for mean, weight in zip(average.parameters(), model.parameters()) if {by_hand} else ():
        mean.data.lerp_(weight.data, 0.01)
    {by_hand} or average.update_parameters(model)
fact(left=next(average.parameters()).mean().item())
""").launch("--learners 3", MEET=3, PACE=0.03)
    run.end()
    assert math.log(run.facts("left")[0]["left"], 0.99) == pytest.approx(200, abs=3)


def test_the_average_of_an_owner_that_begins_late_catches_up(site):
    run = site("""
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
torch.nn.utils.vector_to_parameters(torch.ones(9999), model.parameters())
average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.99))
average.update_parameters(model)
torch.nn.utils.vector_to_parameters(torch.zeros(9999), model.parameters())
optimizer = wrapped(1e-9)
if os.environ["DILOCO_LEARNER_ID"] == "learner-0":
    while not os.path.exists("far"):
        pace()
for step in optimizer.steps(400, keep=[average]):
    train()
    average.update_parameters(model)
    step < 100 or open("far", "w").close()
fact(left=next(average.parameters()).mean().item())
""").launch("--learners 2", PACE=0.03)
    run.end()
    assert math.log(run.facts("left")[0]["left"], 0.99) == pytest.approx(400, abs=3)


def test_the_average_of_an_owner_that_is_back_after_a_break_catches_up_in_a_loop_that_accumulates(site):
    run = site("""
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
torch.nn.utils.vector_to_parameters(torch.ones(9999), model.parameters())
average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.99))
average.update_parameters(model)
torch.nn.utils.vector_to_parameters(torch.zeros(9999), model.parameters())
optimizer, is_owner = wrapped(1e-9), os.environ["DILOCO_LEARNER_ID"] == "learner-0"
while is_owner and os.path.exists("killed") and not os.path.exists("left"):
    pace()
for step in optimizer.steps(900, keep=[average]):
    if step % 4 == 3:
        train()
        average.update_parameters(model)
    for _ in optimizer.pause(100):
        pass
    if is_owner and step > 120 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
    if step == 399:
        open("left", "w").close()
        break
fact(left=next(average.parameters()).mean().item(), step=step)
""").launch("--learners 2", MEET=2, PACE=0.03)
    run.end()
    assert run.facts("left")[0]["step"] in (399, 403)  # The owner may be given a step before it hears of the stop.
    assert math.log(run.facts("left")[0]["left"], 0.99) == pytest.approx(100, abs=5)


def test_a_learner_that_is_killed_early_returns_with_whole_steps(site):
    run = site("""
optimizer, numbers = wrapped(), []
for step in optimizer.steps(400):
    numbers.append(step)
    if step % 4 == 3:
        train()
        fact(numbers=numbers, is_restart=os.path.exists("killed"))
        numbers = []
    if step > 100 and os.environ["DILOCO_SHARE"] == "0/2" and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
""").launch("--learners 2", MEET=2, PACE=0.1)
    assert "script-changed" not in run.end()
    later = [one["numbers"] for one in run.facts("numbers") if one["is_restart"] and one["who"] == "learner-0 0"]
    assert later and all(one == list(range(one[-1] - 3, one[-1] + 1)) for one in later)


def test_an_epoch_has_the_batches_the_index_and_the_means_of_the_script_alone(site):
    run = site("""
optimizer, loader = wrapped(), DataLoader(table(500, 0), 16)
scheduler = lr_scheduler.ExponentialLR(optimizer, 0.5)
for epoch in optimizer.epochs(3, loader, start=1):
    seen = 0
    for index, batch in optimizer.enumerate(loader):
        fact(place=[epoch, index], samples=batch[2].tolist(), rate=optimizer.param_groups[0]["lr"])
        train(batch)
        seen += len(batch[2])
    fact(mean=seen / optimizer.epoch_samples)
    scheduler.step()
""").launch("--learners 2", MEET=2, PACE=0.02)
    run.end()
    batches = [list(range(at, min(500, at + 16))) for at in range(0, 500, 16)]
    alone = [([epoch, at], batch, 4e-3 / 2**epoch) for epoch in (1, 2) for at, batch in enumerate(batches)]
    assert sorted((one["place"], one["samples"], one["rate"]) for one in run.facts("place")) == alone
    assert {one["mean"] for one in run.facts("mean")} == {1}


def test_a_break_in_any_learner_ends_the_run_and_only_the_owner_goes_on(site):
    run = site("""
def loop():
    for step in optimizer.steps(100_000):
        train()
        for _ in optimizer.pause(1000):
            torch.save(model.state_dict(), "paused.pt")
        if step > 30 and os.environ["DILOCO_SHARE"] == "1/2":
            return
optimizer = wrapped()
loop(), fact(ended=True), torch.save(model.state_dict(), "final.pt")
""").launch("--learners 2", MEET=2, PACE=0.02)
    assert "stopped the run early" in run.end() and [one["who"] for one in run.facts("ended")] == ["learner-0 0"]
    for name in ("paused.pt", "final.pt"):
        torch.testing.assert_close(dict(torch.load(run.folder / name)), load_file(run.out / "model.safetensors"))


def test_a_break_waits_for_the_lost_work_of_a_sharded_island_in_bf16(site):
    run = site("""
from common import NAME
from torch.distributed.fsdp import fully_shard
torch.distributed.init_process_group("gloo")
optimizer = torch.optim.AdamW(fully_shard(model.bfloat16()).parameters(), 1e-3)
optimizer = diloco.DiLoCoOptimizer(optimizer, model)
for step in optimizer.steps(500):
    if step >= 60:
        break
    if step > 30 and os.environ["DILOCO_SHARE"] == "1/2" and not os.path.exists(killed := f"killed {NAME}"):
        open(killed, "w").close()
        os.kill(os.getpid(), 9)
    pace(), model(torch.randn(4, 16).bfloat16()).square().mean().backward()
    optimizer.step(), optimizer.zero_grad()
    fact(step=step)
fact(ended=True)
""").launch("--learners 2 --ranks 2 --shards 2", MEET=2, PACE=0.05)
    assert "finished-late" not in run.end() and list(run.folder.glob("killed *"))
    assert {one["step"] for one in run.facts("step")} == set(range(60)) and len(run.facts("ended")) == 2


def test_a_stop_reaches_a_learner_that_waits_for_the_last_step(site, program):
    run = site("""
import time
optimizer = wrapped()
for step in optimizer.steps(40):
    fact(step=step)
    if step > 10 and os.environ["DILOCO_SHARE"] == "0/2" and not os.path.exists("go on"):
        fact(waits=True)
        while not os.path.exists("go on"):
            time.sleep(0.05)
    train()
fact(ended=True)
""").launch("--learners 2", MEET=2, PACE=0.02)
    run.wait_for("waits", 1)
    deadline = time.monotonic() + 100
    while not any(one["finished"] for one in status_of(run.out)["learners"]):
        assert time.monotonic() < deadline
    stopping = program("stop", run.out, module="diloco")
    run.launcher.wait_line("learner-1 stopped", stream="stdout", timeout_s=50)
    (run.folder / "go on").touch()
    run.end(), stopping.wait()
    assert not run.facts("ended")
    run.launch("--learners 2").end()
    assert {one["step"] for one in run.facts("step")} == set(range(40)) and len(run.facts("ended")) == 1
