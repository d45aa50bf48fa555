"""Generators, wrapped loaders and accelerate's are divided like a DataLoader, also for an optimizer with shards."""

from collections import Counter

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import diloco
from diloco._loop.wrapped import Wrapped

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("warm_starts")]

STRIDING = """
import torch.distributed as dist
dist.init_process_group("gloo")
rank, ranks, data = dist.get_rank(), dist.get_world_size(), table(9999, 0).tensors

def strided():
    buffers = [one[:4].clone() for one in data]
    for at in range(4 * rank, 9990, 4 * ranks):
        yield [buffer.copy_(one[at : at + 4]) for buffer, one in zip(buffers, data)]

class Muon(torch.optim.Optimizer):
    "It reduces the gradients itself, and each rank has the momentum of some rows."
    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        for one in group["params"]:
            dist.all_reduce(one.grad)
            own, gradient = one.chunk(ranks)[rank], one.grad.chunk(ranks)[rank]
            mean = self.state[one].setdefault("mean", torch.zeros_like(own)).lerp_(gradient, 1 - group["mu"])
            dist.all_gather(list(one.chunk(ranks)), own - group["lr"] * mean.sign())
        fact(mu=group["mu"], left=self.state[weight]["mean"].sum().item())

optimizer = diloco.DiLoCoOptimizer(Muon(model.parameters(), {"lr": 2e-3, "mu": 0.9}), model)
batches, weight = optimizer.divide(strided), model[0].weight
for step in optimizer.steps(161):
    if step == 160:
        fact(loss=table_loss(model))
        break
    fact(found=optimizer.state[weight]["mean"].sum().item() if optimizer.state.get(weight) else None)
    for _ in range(2):
        backward(batch := next(batches))
        fact(samples=batch[2].tolist())
    optimizer.step()
    optimizer.zero_grad()
"""


def test_a_generator_that_strides_by_rank_and_a_state_in_shards_continue_after_a_stop(site):
    run = site(STRIDING).launch("--learners 2 --ranks 2", MEET=2, PACE=0.01)
    run.wait_for("samples", 240)
    run.stop(), run.end()
    left = {one["who"]: one["left"] for one in run.facts("left")}
    pids = {one["pid"] for one in run.facts("left")}
    run.launch("--learners 2 --ranks 2", PACE=0.02).end()
    found = {one["who"]: one["found"] for one in reversed(run.facts("found")) if one["pid"] not in pids}
    assert found == left and len(set(left.values())) == 4
    seen = Counter(sample for one in run.facts("samples") for sample in one["samples"])
    assert set(seen.values()) == {1} and len(seen) == 160 * 16 and seen.keys() >= set(range(100 * 16))
    assert min(one["mu"] for one in run.facts("mu")) < 0.85 and run.facts("loss")[0]["loss"] < 0.9


def test_a_restarted_learner_reads_its_lost_batches_of_a_generator_again(site):
    run = site("""
import time
data, optimizer, is_back = table(9999, 0), wrapped(), os.path.exists("killed")
batches = optimizer.divide(lambda: (data[at : at + 4] for at in range(0, 9990, 4)))
for step in optimizer.steps(200):
    fact(first=int((batch := next(batches))[2][0]) // 4, number=step)
    if is_back:
        open("back", "w").close()
    elif step > 50 and os.environ["DILOCO_SHARE"] == "1/2":
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
    if step > 25 and not os.path.exists("killed"):  # The reports of numbers and of batches then both precede a merge.
        time.sleep(0.15)
    time.sleep(0.5 * (os.path.exists("killed") and not os.path.exists("back")))
    train(batch)
""").launch("--learners 2", MEET=2, PACE=0.02)
    run.end()
    seen = Counter(one["first"] for one in run.facts("first"))
    assert seen.keys() >= set(range(150)) and max(seen.values()) == 2 and len(seen) <= 200


PREFETCHING = """
class Prefetcher:
    def __init__(self, loader):
        self.loader = loader
    def __len__(self):
        return len(self.loader)
    def __iter__(self):
        self.batches = iter(self.loader)
        self.held = next(self.batches)
        return self
    def __next__(self):
        if (batch := self.held) is None:
            raise StopIteration
        self.held = next(self.batches, None)
        return batch[0], batch[1], -batch[2]
optimizer, loader = wrapped(), Prefetcher(DataLoader(table(500, 0), 16, shuffle=True))
"""


@pytest.mark.parametrize(
    "loop",
    [
        "for epoch in optimizer.epochs(2, loader):\n for batch in loader:",
        "for _, batch in optimizer.batches(loader, epochs=2):",
        "for _, batch in optimizer.batches(loader, steps=96):",
    ],
    ids=["epochs", "batches of epochs", "steps"],
)
def test_a_wrapper_that_reads_ahead_changes_each_batch_of_the_run(site, loop):
    run = site(f"{PREFETCHING}{loop}\n  fact(samples=batch[2].tolist())\n  train(batch)")
    run.launch("--learners 2", MEET=2, PACE=0.02).end()
    seen = Counter(-sample for one in run.facts("samples") for sample in one["samples"])
    assert seen.keys() == set(range(500)) and len({one["who"] for one in run.facts("samples")}) == 2
    assert set(seen.values()) <= {2, 3, 4} if "steps" in loop else set(seen.values()) == {2}


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_prepared_loader_of_accelerate_ends_its_accumulation_with_each_epoch(site, ranks):
    pytest.importorskip("accelerate")
    run = site(f"""
from accelerate import Accelerator
accelerator, loader = Accelerator(cpu=True, gradient_accumulation_steps=2), DataLoader(table({ranks} * 328, 0), 8, True)
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), loader)
optimizer, updates = diloco.DiLoCoOptimizer(optimizer, model), []
optimizer.inner.optimizer.register_step_post_hook(lambda *_: updates.append(1))
for epoch in optimizer.epochs(3, loader):
    for index, batch in optimizer.enumerate(loader):
        with accelerator.accumulate(model):
            train(batch)
        fact(samples=batch[2].tolist(), epoch=epoch, index=index, steps=accelerator.sync_gradients)
        fact(uncounted=optimizer.stats()["total_steps"] - len(updates))
""").launch(f"--learners 2 --ranks {ranks}", MEET=2, PACE=0.02)
    run.end()
    seen = sorted((one["epoch"], sample) for one in run.facts("samples") for sample in one["samples"])
    assert seen == [(epoch, sample) for epoch in range(3) for sample in range(ranks * 328)]
    assert [one["steps"] for one in run.facts("index") if one["index"] == 40] == [True] * 3 * ranks
    assert {one["uncounted"] for one in run.facts("uncounted")} == {0}


def wrapper(iterate):
    one = type("Wrapper", (), {"__iter__": iterate})()
    one.loader = DataLoader(range(4))
    one.once = iter(one.loader)
    return one


@pytest.mark.parametrize(
    ("iterate", "fault"),
    [
        (lambda self: (batch for batch in self.loader for _ in range(2)), "gives more"),
        (lambda self: (batch for at, batch in enumerate(self.loader) if at % 2), "gives fewer"),
        (lambda self: (batch for _ in range(9) for batch in self.loader), "begins it again"),
        (lambda self: self.once, "does not begin it anew"),
    ],
)
def test_a_wrapper_that_does_not_pass_each_batch_on_once_is_refused(iterate, fault):
    with pytest.raises(ValueError, match=f"{fault}.*refused-data"):
        next(Wrapped(wrapper(iterate)).passed(torch.zeros(1), 0))


def test_without_a_run_divide_gives_all_batches_and_only_within_the_loop():
    optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD((model := nn.Linear(2, 1)).parameters(), 0.1), model)
    with pytest.raises(TypeError, match=r"got a generator with 0.*a function that makes"):
        optimizer.divide(at for at in range(3))
    batches = optimizer.divide(lambda: range(3))
    with pytest.raises(ValueError, match="one was drawn before it"):
        next(batches)
    assert [next(batches) for _ in optimizer.steps(5)] == [0, 1, 2, 0, 1]
