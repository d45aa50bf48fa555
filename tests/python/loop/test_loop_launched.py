"""What a loop over steps(), batches() or epochs() promises under the launcher."""

import math
import sys
from collections import Counter
from itertools import pairwise

import pytest
import torch
from looping import LOOPS
from safetensors.torch import load_file

sys.path.append(str(LOOPS))
import common

pytestmark = pytest.mark.timeout(300)
warm = pytest.mark.usefixtures("warm_starts")


def after_the_first_two(steps):
    """Returns the facts without each process's first two steps, which show how often its script steps a scheduler."""
    seen = Counter()
    return [one for one in steps if seen.update([one["pid"]]) or seen[one["pid"]] > 2]


def in_order(steps):
    """Leaves out the steps that a learner has made after one with a higher number. They keep its learning rate."""
    highest = {}
    return [
        one
        for one in steps
        if highest.update({one["pid"]: max(one["step"], highest.get(one["pid"], 0))})
        or highest[one["pid"]] == one["step"]
    ]


@warm
def test_a_scheduler_and_a_kept_average_continue_after_a_stop(site):
    run = site("""
average = torch.optim.swa_utils.AveragedModel(model)
optimizer = wrapped()
scheduler = lr_scheduler.CosineAnnealingLR(optimizer, 300)
first = {"pid": os.getpid()}
for step in optimizer.steps(300, keep=[average, first]):
    fact(first=first["pid"])
    fact(step=step, rate=optimizer.param_groups[0]["lr"], averaged=int(average.n_averaged), due=optimizer.every(50))
    train()
    scheduler.step()
    average.update_parameters(model)
fact(ended=optimizer.position)
""").launch("--learners 2", MEET=2, PACE=0.03)
    run.wait_for("step", 150)
    run.stop(), run.end()
    assert "Warning" not in run.launch("--learners 2", PACE=0.03).end()
    assert len({one["first"] for one in run.facts("first")}) == 2
    assert [one["ended"] for one in run.facts("ended")] == [300]
    steps = run.facts("step")
    assert {one["step"] for one in steps} == set(range(300)) and len(steps) <= 302  # A stop may end an iteration.
    assert all(one["due"] == (one["step"] % 50 == 0) for one in steps) and len({one["pid"] for one in steps}) == 4
    assert steps[-1]["who"] == "learner-0 0" and steps[-1]["averaged"] >= 290
    for one in in_order(after_the_first_two(steps)):
        assert one["rate"] == pytest.approx(1e-3 * (1 + math.cos(math.pi * one["step"] / 300))), one


@warm
@pytest.mark.parametrize("ranks", [1, 2])
def test_what_a_pause_notes_outlasts_a_kill_and_the_end_of_a_stage(site, ranks):
    run = site("""
if int(os.environ["WORLD_SIZE"]) > 1:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer, best, is_first = wrapped(), {"at": None}, os.environ["RANK"] == "0"
for own, step in enumerate(optimizer.steps(int(os.environ["STEPS"]), keep=best)):
    if is_first and not own:
        fact(found=best["at"])
    if is_first and best["at"] == 8 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
    train()
    for _ in optimizer.pause(every=8, only_if=is_first):
        best["at"] = step
""")
    for steps in 20, 24:
        run.launch(f"--learners 1 --ranks {ranks} --setting sync_every=6", STEPS=steps, PACE=0.1).end()
    assert [one["found"] for one in run.facts("found")] == [None, 8, 19]


@warm
def test_weights_that_are_loaded_after_the_wrapping_are_the_first_ones(site):
    run = site("""
optimizer = wrapped(1e-6)
model.load_state_dict(torch.load("first.pt"))
for step in optimizer.steps(40):
    train()
""")
    torch.save(first := common.classifier().state_dict(), run.folder / "first.pt")
    assert "Warning" not in run.launch("--learners 2", MEET=2, PACE=0.02).end()
    torch.testing.assert_close(load_file(run.out / "model.safetensors"), dict(first), atol=1e-3, rtol=0)


@warm
def test_gradients_may_be_accumulated_by_the_number_of_the_step(site):
    run = site("""
optimizer = wrapped()
scheduler = lr_scheduler.OneCycleLR(optimizer, 2e-3, total_steps=100)
generator = np.random.default_rng(0)
for step, batch in optimizer.batches(DataLoader(table(1600, 0), 8, shuffle=True), steps=400):
    backward(batch)
    fact(step=step, samples=batch[2].tolist(), drawn=generator.random(), place=scheduler.last_epoch)
    if (step + 1) % 4 == 0:
        optimizer.step(), scheduler.step(), optimizer.zero_grad()
""").launch("--learners 2", MEET=2, PACE=0.01)
    run.end()
    steps = run.facts("step")
    assert sorted(one["step"] for one in steps) == list(range(400)) and len({one["drawn"] for one in steps}) == 400
    counts = Counter(sample for one in steps for sample in one["samples"])
    assert len(counts) == 1600 and sum(count == 2 for count in counts.values()) >= 1400
    for who in "learner-0 0", "learner-1 0":
        own = [one for one in steps if one["who"] == who][24:]  # Its first steps show how many iterations one has.
        assert all(after["step"] == one["step"] + 1 for one, after in pairwise(own) if (one["step"] + 1) % 4)
        assert all(one["place"] == one["step"] // 4 for one in in_order(own)[8:])


@warm
@pytest.mark.parametrize(("budget", "steps"), [(60, 200), (300, 50)])
def test_a_budget_stretches_the_steps_and_the_schedule(site, budget, steps):
    run = site(f"""
optimizer = wrapped()
scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / {steps})
for step in optimizer.steps({steps}):
    optimizer.add_tokens(10)
    fact(step=step, share=scheduler.get_last_lr()[0] / 2e-3)
    train()
    scheduler.step()
fact(ended=True)
""").launch(f"--learners 2 --max-tokens {10 * budget}", MEET=2, PACE=0.03)
    run.end()
    made = run.facts("step")
    assert budget <= len(made) <= budget + 12 and made[-1]["step"] == steps - 1 and len(run.facts("ended")) == 1
    assert all(abs(one["share"] - (1 - at / budget)) < 0.15 for at, one in enumerate(made))


@warm
def test_a_break_in_a_pause_ends_all_learners_and_an_error_ends_none(site):
    run = site("""
optimizer = wrapped()
for step in optimizer.steps(100_000):
    train()
    if step > 40 and os.environ["DILOCO_SHARE"] == "0/2" and not os.path.exists("failed"):
        open("failed", "w").close()
        raise RuntimeError("once")
    for _ in optimizer.pause(every=20):
        fact(paused=step)
        if os.path.exists("failed"):
            break
torch.save(model.state_dict(), "final.pt")
fact(ended=True)
""").launch("--learners 2", MEET=2, PACE=0.03)
    assert "stopped the run early" in run.end()
    assert len({one["pid"] for one in run.facts("paused")}) == 2 and len(run.facts("ended")) == 1
    torch.testing.assert_close(torch.load(run.folder / "final.pt"), load_file(run.out / "model.safetensors"))


@warm
@pytest.mark.parametrize(
    "loop", ["for _ in optimizer.steps(60):", "for _ in optimizer.epochs(3, loader):\n  for _ in loader:"]
)
def test_the_last_pass_leaves_the_buffers_of_the_final_model(site, loop):
    run = site(f"""
loader = DataLoader(table(320, 0), 16)
model = torch.nn.Sequential(model, torch.nn.BatchNorm1d(len(model(loader.dataset[0][0]))))
optimizer = wrapped()
{loop}
    train()
    for _ in optimizer.pause(1000):
        torch.save(model.state_dict(), "paused.pt")
    backward()
torch.save(model.state_dict(), "final.pt")
""").launch("--learners 2", MEET=2, PACE=0.01)
    run.end()
    exported = load_file(run.out / "model.safetensors")
    assert exported["1.num_batches_tracked"] > 0
    for name in ("paused.pt", "final.pt"):
        torch.testing.assert_close(dict(torch.load(run.folder / name)), exported, rtol=0, atol=0)


@warm
def test_the_last_pass_leaves_the_buffers_of_a_sharded_model_in_bfloat16(site):
    run = site("""
from torch.distributed.fsdp import fully_shard
torch.distributed.init_process_group("gloo")
model = fully_shard(torch.nn.Sequential(model, torch.nn.BatchNorm1d(4)).bfloat16())
optimizer = wrapped()
for _ in optimizer.steps(30):
    train((torch.randn(16, 16).bfloat16(), torch.randint(4, (16,)), None))
torch.save(dict(model.named_buffers()), f"final-{os.environ['RANK']}.pt")
""").launch("--learners 1 --ranks 2", PACE=0.01)
    run.end()
    exported = load_file(run.out / "model.safetensors")
    assert exported["1.num_batches_tracked"] > 0
    for rank in range(2):
        buffers = torch.load(run.folder / f"final-{rank}.pt")
        torch.testing.assert_close(buffers, {name: exported[name].to(one.dtype) for name, one in buffers.items()})


@warm
def test_a_break_out_of_both_loops_ends_the_run_with_the_final_weights(site):
    run = site("""
optimizer = wrapped()
for epoch in optimizer.epochs(1000, loader := DataLoader(table(320, 0), 16)):
    for batch in loader:
        train(batch)
        if is_enough := optimizer.position > 50 and os.environ["DILOCO_SHARE"] == "0/2":
            break
    if is_enough:
        break
torch.save(model.state_dict(), "final.pt")
fact(ended=epoch)
""").launch("--learners 2", MEET=2, PACE=0.03)
    assert "stopped the run early" in run.end() and [one["ended"] for one in run.facts("ended")] == [2]
    torch.testing.assert_close(torch.load(run.folder / "final.pt"), load_file(run.out / "model.safetensors"))


@warm
def test_further_stages_follow_their_own_schedule_and_pause_at_their_end(site):
    run = site("""
epochs, samples = map(int, os.environ["STAGE"].split())
optimizer = wrapped()
scheduler = lr_scheduler.CosineAnnealingLR(optimizer, epochs)
for epoch in optimizer.epochs(epochs, loader := DataLoader(table(samples, 0), 16)):
    fact(epoch=epoch, of=epochs, rate=optimizer.param_groups[0]["lr"])
    for batch in loader:
        train(batch)
        for _ in optimizer.pause(every=1000):
            fact(paused=optimizer.position)
    scheduler.step()
""")
    for stage in "2 160", "4 160", "3 240":
        run.launch("--learners 1", STAGE=stage, PACE=0.01).end()
    assert [one["epoch"] for one in run.facts("epoch")] == [0, 1, 2, 3, 0, 1, 2]
    for one in run.facts("epoch"):
        assert one["rate"] == pytest.approx(1e-3 * (1 + math.cos(math.pi * one["epoch"] / one["of"])))
    assert [one["paused"] for one in run.facts("paused")] == [0, 19, 39, 0, 44]


@warm
def test_skipped_steps_and_two_steps_in_a_pass_do_not_shorten_the_loop(site):
    run = site("""
optimizer, skips = wrapped(), 3 * (os.environ["DILOCO_SHARE"] == "0/2")
for step in optimizer.steps(100):
    fact(step=step)
    for _ in range(2):
        optimizer.add_tokens(500)
        backward() if (skips := skips - 1) >= 0 else train()
""").launch("--learners 2", MEET=2, PACE=0.02)
    run.end()
    assert sorted(one["step"] for one in run.facts("step")) == list(range(100))


@warm
def test_a_script_that_fails_after_its_loop_saves_at_the_next_launch_without_training(site):
    run = site("""
optimizer = wrapped()
for epoch in optimizer.epochs(2, loader := DataLoader(table(310, 0), 16)):
    seen = 0
    for batch in loader:
        train(batch)
        seen += len(batch[0])
    fact(mean=seen / optimizer.epoch_samples)
torch.save(model.state_dict(), "missing/final.pt")
""").launch("--learners 2", MEET=2, PACE=0.02)
    run.end(status=1)
    weights = load_file(run.out / "model.safetensors")
    (run.folder / "missing").mkdir()
    run.launch("--learners 2").end()
    torch.testing.assert_close(dict(torch.load(run.folder / "missing/final.pt")), weights, rtol=0, atol=0)
    assert not list(run.out.glob(".scripts/unfinished"))
    assert {one["mean"] for one in run.facts("mean")} == {1}


@warm
@pytest.mark.parametrize(
    ("parallel", "learners"),
    [
        ("model = torch.nn.parallel.DistributedDataParallel(model)", 2),
        ("from torch.distributed.fsdp import fully_shard; fully_shard(model)", 2),
        ("model = torch.nn.parallel.DistributedDataParallel(model)", 1),
    ],
    ids=["ddp", "fsdp2", "lone"],
)
def test_islands_with_several_optimizers_train_every_sample_once(site, parallel, learners):
    run = site(f"""
torch.distributed.init_process_group("gloo")
{parallel}
matrices, others = ([one for one in model.parameters() if one.dim() == dim] for dim in (2, 1))
inner = [torch.optim.AdamW(matrices, 2e-3), torch.optim.SGD(others, 1e-2)]
schedulers = [lr_scheduler.LinearLR(one, 1.0, 0.0, 100) for one in inner]
optimizer = diloco.DiLoCoOptimizer(inner, model)
data = table(1600, 0)
loader = DataLoader(data, 8, sampler=torch.utils.data.DistributedSampler(data))
for step, batch in optimizer.batches(loader, epochs=1):
    fact(step=step, samples=batch[2].tolist(), rates=[group["lr"] for group in optimizer.param_groups])
    train(batch)
    for scheduler in schedulers:
        scheduler.step()
    for _ in optimizer.pause(every=50):
        fact(paused=step, loss=table_loss(model))
""").launch(f"--learners {learners} --ranks 2", MEET=learners, PACE=0.03)
    run.end()
    steps, paused = run.facts("step"), run.facts("paused")
    assert sorted(sample for one in steps for sample in one["samples"]) == list(range(1600))
    for one in in_order(after_the_first_two(steps)):
        assert one["rates"] == pytest.approx([rate * (1 - one["step"] / 100) for rate in (2e-3, 1e-2)]), one
    assert Counter(one["who"] for one in paused) == {"learner-0 0": 3, "learner-0 1": 3}
    (model := common.classifier()).load_state_dict(load_file(run.out / "model.safetensors"))
    assert (
        paused[-1]["loss"] == pytest.approx(common.table_loss(model)) and paused[-1]["loss"] < 0.7 * paused[0]["loss"]
    )


@warm
def test_a_stream_is_divided_although_the_script_counts_its_own_tokens(site):
    run = site("""
class Stream(IterableDataset):
    def __iter__(self):
        return iter(table(10_000, 0))
optimizer = wrapped()
model = torch.compile(model, backend="eager")
for step, batch in optimizer.batches(DataLoader(Stream(), 8), steps=100):
    optimizer.add_tokens(1000)
    fact(step=step, samples=batch[2].tolist())
    train(batch)
""").launch("--learners 2", MEET=2, PACE=0.03)
    run.end()
    samples = [sample for one in run.facts("step") for sample in one["samples"]]
    assert len(samples) == len(set(samples)) == 800


def test_an_unseeded_script_has_the_same_dataset_in_all_learners_and_other_numbers_in_its_loop(site):
    run = site("""
data, _ = random_split(table(400, 0), [320, 80])
optimizer = wrapped()
for step, batch in optimizer.batches(DataLoader(data, 8), epochs=1):
    fact(step=step, samples=batch[2].tolist(), drawn=[torch.rand(()).item(), np.random.random()])
    train(batch)
""").launch("--learners 2", MEET=2, PACE=0.02)
    run.end()
    steps = run.facts("step")
    assert len({sample for one in steps for sample in one["samples"]}) == 320 == 8 * len(steps)
    assert len({drawn for one in steps for drawn in one["drawn"]}) == 2 * len(steps)


@warm
def test_a_new_run_begins_at_the_step_of_the_scripts_checkpoint_and_a_second_loop_trains_alone(site):
    run = site("""
optimizer = wrapped()
for step in optimizer.steps(1000, start=960):
    fact(step=step)
    train()
optimizer = wrapped()
for step in optimizer.steps(5):
    fact(later=step)
    train()
""").launch("--learners 2", MEET=2, PACE=0.03)
    assert "[trains-alone]" in run.end()
    assert sorted(one["step"] for one in run.facts("step")) == list(range(960, 1000))
    assert [one["later"] for one in run.facts("later")] == list(range(5))


RESUMES = """
backward(), optimizer.inner.step()
optimizer.load_state_dict(optimizer.inner.state_dict())
for step in optimizer.steps(99): train()"""
STEP_LR = "rates = lr_scheduler.ExponentialLR(optimizer, 0.5)\n"


@warm
@pytest.mark.parametrize(
    ("loop", "advice"),
    [
        ("train()\nfor step in optimizer.steps(99): train()", "step optimizer.inner"),
        ("for step, _ in zip(optimizer.steps(99), range(5)): train()\nfact(ended=True)", "has run out"),
        ("for step in optimizer.steps(99):\n train()\n if step == 5: raise SystemExit", "has ended within its loop"),
        ("try:\n for step in optimizer.steps(99): 1 / 0\nexcept Exception: pass\nfact(ended=True)", "caught an error"),
        (RESUMES, "start=step"),
        (
            f"{STEP_LR}for step in optimizer.steps(99):\n train()\n if optimizer.every(10): rates.step()",
            "as StepLR and SequentialLR do",
        ),
        (
            "for _ in optimizer.epochs(3, loader := DataLoader(table(320, 0), 16)):\n train(next(iter(loader)))",
            "give the loader a Subset",
        ),
    ],
    ids=["step before", "zip", "exit", "caught", "no start", "rare scheduler", "cut epoch"],
)
def test_a_loop_that_would_train_wrongly_is_refused(site, loop, advice):
    said = (run := site(f"optimizer = wrapped()\n{loop}\n")).launch("--learners 1").end(status=1)
    assert advice in said and "[refused-loop]" in said and not run.facts("ended")
