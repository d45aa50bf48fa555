"""The model and the data of the generated scripts. It notes what reaches each optimizer step, and brings the faults."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import TensorDataset

WHO = os.environ.get("DILOCO_LEARNER_ID", "alone")
FACTS = Path(os.environ.get("FACTS", "facts"))
PLAN = json.loads(os.environ.get("PLAN", "{}"))  # each learner's seconds for an iteration, and when which one dies
wrappers, batches, iterations = [], [], 0


def log(**values):
    FACTS.mkdir(exist_ok=True)
    with open(FACTS / f"{WHO} {os.getpid()}", "a") as file:
        print(json.dumps({"who": WHO, "pid": os.getpid(), "at": time.time(), **values}), file=file)


def table(count, seed=0):
    """The first column of the inputs numbers the rows."""
    teacher, rows = torch.Generator().manual_seed(1), torch.Generator().manual_seed(100 + seed)
    first, second = torch.randn(16, 12, generator=teacher) / 3, torch.randn(12, 4, generator=teacher) / 2
    x = torch.randn(count, 16, generator=rows)
    y = (x @ first).tanh() @ second + 0.3 * torch.randn(count, 4, generator=rows)
    return TensorDataset(torch.cat([torch.arange(count)[:, None], x], 1), y)


class Net(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 64), nn.GELU(), nn.Linear(64, 4))
        self.memory = nn.Parameter(torch.zeros(1))  # It stays 0. In an average it begins at 1, and shows the decay.

    def forward(self, x):
        return super().forward(x[:, 1:])


@torch.no_grad()
def evaluate(model):
    x, y = table(4000, 9).tensors
    return nn.functional.mse_loss(model(x), y).item()


def loss_of(model, x, y):
    global iterations
    (started := FACTS / "started").mkdir(parents=True, exist_ok=True)
    (started / WHO).touch()
    limit = time.monotonic() + 20 * (not iterations and not (FACTS / "stopped").exists())
    while len(os.listdir(started)) < len(PLAN.get("pace", ())) and time.monotonic() < limit:
        time.sleep(0.01)
    number, iterations = wrappers[0].position if wrappers else iterations, iterations + 1
    if number >= PLAN.get("dies", {}).get(WHO, 1e9) and not (killed := FACTS / "killed").exists():
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(PLAN.get("pace", {}).get(WHO, 0))
    batches.append([number, x[:, 0].long().tolist()])
    return nn.functional.mse_loss(model(x), y)


def note_step(optimizer, *_):
    log(batches=batches[:], rate=optimizer.param_groups[0]["lr"], given=optimizer.defaults["lr"])
    batches.clear()


def marked(average):
    getattr(average, "module", average).memory.data.fill_(1)
    getattr(average, "n_averaged", torch.zeros(1)).fill_(1)
    return average


class Meter:
    sum = count = 0

    def update(self, value, count):
        self.sum, self.count = self.sum + value * count, self.count + count
        self.avg = self.sum / self.count


class bar:
    """Stands for tqdm."""

    def __init__(self, iterable):
        self.iterable = iterable

    def __iter__(self):
        for one in self.iterable:  # noqa: UP028 tqdm does not close what it wraps.
            yield one


def watch(make):
    return lambda *given: wrappers.append(make(*given)) or wrappers[-1]


if WHO != "alone":
    sys.modules["diloco"].DiLoCoOptimizer = watch(sys.modules["diloco"].DiLoCoOptimizer)
if "FACTS" in os.environ:  # The test imports this module too.
    register_optimizer_step_pre_hook(note_step)
