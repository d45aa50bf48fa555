"""The training script of the parts that measure quality, alone and as a learner."""

from __future__ import annotations

import time
from pathlib import Path

import torch
from torch.optim import AdamW, Optimizer
from torch.optim.lr_scheduler import LambdaLR

import diloco
from benchmarks.gpu.journal import read_order
from benchmarks.gpu.llama import Batches, Llama, device_type, warm_up_and_decay
from benchmarks.gpu.pace import Pace
from benchmarks.gpu.sizes import Job


def optimizers_of(model: Llama, kind: str, lr: float) -> list[Optimizer]:
    matrices = [weight for weight in model.layers.parameters() if weight.ndim == 2]
    tables = [model.embed_tokens.weight, model.output.lm_head.weight]
    norms = [weight for weight in model.parameters() if weight.ndim == 1]
    decayed = tables if kind == "muon" else tables + matrices
    groups = [{"params": decayed, "weight_decay": 0.1}, {"params": norms, "weight_decay": 0.0}]
    adamw = AdamW(groups, lr=lr, betas=(0.9, 0.95), fused=True)
    if kind == "muon":
        return [torch.optim.Muon(matrices, lr=lr, weight_decay=0.1, adjust_lr_fn="match_rms_adamw"), adamw]
    return [adamw]


class Training:
    """With several `ranks`, it accumulates that many batches for each step, which computes what DDP does."""

    def __init__(self, job: Job, text: Path, compiled: bool, optimizer: str, lr: float, ranks: int = 1) -> None:
        self.model = Llama(job, compiled).to(device_type())
        self.optimizers = optimizers_of(self.model, optimizer, lr)
        self._job, self._batches, self._ranks = job, Batches(text, job), ranks
        self._schedulers: list[LambdaLR] = []
        torch.manual_seed(0)
        self.model(self._batches.draw()).backward()  # This compiles the model before anything is timed.

    def schedule(self) -> None:
        steps = self._job.steps
        self._schedulers = [LambdaLR(one, lambda step: warm_up_and_decay(step, steps)) for one in self.optimizers]

    def step(self) -> None:
        self.model.zero_grad()
        for _ in range(self._ranks):
            (self.model(self._batches.draw()) / self._ranks).backward()
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        for optimizer, scheduler in zip(self.optimizers, self._schedulers, strict=True):
            optimizer.step()
            scheduler.step()


def main() -> None:
    job, journal, order = read_order()
    training = Training(job, Path(order["text"]), order["compiled"], order["optimizer"], order["lr"])
    inner = training.optimizers
    optimizer = diloco.DiLoCoOptimizer(inner if len(inner) > 1 else inner[0], training.model)
    training.optimizers = [optimizer]
    training.schedule()
    journal.note("ready")
    while len(journal.notes("ready")) < order["learners"]:  # Imports that compete for one host's cores do not count.
        time.sleep(0.05)
    pace = Pace(order["step_s"])
    for _ in optimizer.steps(job.steps):
        training.step()
        pace.wait()
        journal.note("step")
    journal.note("end")


if __name__ == "__main__":
    main()
