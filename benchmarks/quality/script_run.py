"""One epoch of a fine-tuning script: alone, data-parallel, or divided among learners in simulated time."""

from __future__ import annotations

import copy
from dataclasses import dataclass, replace
from statistics import fmean

import torch
from torch import Tensor, nn

from benchmarks.quality.run import DATA_PARALLEL, STEP_JITTER, Outcome, settings_in
from benchmarks.quality.scripts import SCRIPTS, Objective
from diloco.sim import LearnerSpec, VirtualCluster

LAST_SYNC_STEPS = 28


@dataclass(frozen=True)
class ScriptRun:
    """Time is counted in steps of the fastest learner."""

    method: str  # DATA_PARALLEL, which with one learner is the script alone, or settings such as "preset=auto"
    script: str
    learners: int = 1
    steps: int = 60  # of the script alone
    rate: int = 1  # times the script's own
    seed: int = 0
    weights: str = "float32"
    slowest: float = 1.0  # The learners' step times rise evenly from 1 to this.
    late: float = 0.0  # The second half of the learners starts after this share of the epoch.
    model_steps: float = 0.0  # the time that the trained weights need over a link in bf16; 0 is a free link
    warm_up: float = 0.0  # as a share of the epoch
    decays: bool = True


def baselines(run: ScriptRun) -> tuple[ScriptRun, ScriptRun]:
    """The model before any training, and the script alone."""
    before = ScriptRun(DATA_PARALLEL, run.script, steps=0, seed=run.seed, weights=run.weights)
    return before, replace(before, steps=run.steps, rate=run.rate, warm_up=run.warm_up, decays=run.decays)


def share_of_gain(before: float, alone: float, loss: float) -> float:
    return (before - loss) / (before - alone)


class Epoch:
    """Hands out each batch once, to whoever asks first."""

    def __init__(self, run: ScriptRun, rows: int, ranks: int = 1) -> None:
        script = SCRIPTS[run.script]
        order = torch.randperm(rows - script.held_out_rows, generator=torch.Generator().manual_seed(run.seed))
        if len(order) < (wanted := run.steps * script.batch):
            raise ValueError(f"expected {wanted} rows for {run}, and the data have {len(order)}")
        self._batches, self._taken = (order[:wanted] + script.held_out_rows).split(ranks * script.batch), 0

    @property
    def progress(self) -> float:
        return self._taken / len(self._batches)

    def take(self) -> Tensor:
        self._taken += 1
        return self._batches[self._taken - 1]


class DefaultTrainer:
    """The defaults of Hugging Face's Trainer: AdamW, clipping, and a linear decay."""

    def __init__(self, run: ScriptRun, model: nn.Module, epoch: Epoch) -> None:
        self._run, self._model, self._epoch = run, model, epoch
        self._trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self._optimizer = torch.optim.AdamW(
            self._trained, SCRIPTS[run.script].lr * run.rate, weight_decay=0.0, fused=True
        )
        self._progress = epoch.progress
        self._schedule = torch.optim.lr_scheduler.LambdaLR(self._optimizer, self._share_of_rate)

    def _share_of_rate(self, _: int) -> float:
        if self._progress < self._run.warm_up:
            return self._progress / self._run.warm_up
        return (1 - self._progress) / (1 - self._run.warm_up) if self._run.decays else 1.0

    def step(self) -> int:
        """Returns the number of samples, which is 0 after the epoch's end."""
        if self._epoch.progress == 1:
            return 0
        if self._optimizer.state:  # Until now the optimizer shows the rate of its last step, which the learner reports.
            self._schedule.step()
        self._model(batch := self._epoch.take()).backward()
        nn.utils.clip_grad_norm_(self._trained, 1.0, foreach=True)
        self._optimizer.step()
        self._optimizer.zero_grad()
        self._progress = self._epoch.progress
        return len(batch)


def train_script(run: ScriptRun) -> Outcome:
    torch.set_num_threads(1)
    script = SCRIPTS[run.script]
    model = script.model(run.seed, run.weights)
    if run.method != DATA_PARALLEL:
        for name, values in divided(run, model).global_parameters().items():
            model.get_parameter(name).data.copy_(values)
    elif run.steps:
        trainer = DefaultTrainer(run, model, Epoch(run, len(model.data.rows), run.learners))
        while trainer.step():
            pass
    return Outcome(held_out_loss(run, model))


@torch.no_grad()
def held_out_loss(run: ScriptRun, model: Objective) -> float:
    return fmean(float(model(rows)) for rows in torch.arange(SCRIPTS[run.script].held_out_rows).split(32))


def divided(run: ScriptRun, model: Objective) -> VirtualCluster:
    """Returns the cluster once the last step has been merged."""
    epoch, first_site = Epoch(run, len(model.data.rows)), (run.learners + 1) // 2
    shared = [model.data, *(parameter for parameter in model.parameters() if not parameter.requires_grad)]
    bf16_bytes = 2 * sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
    specs = [
        LearnerSpec(
            f"l{i}",
            step_s,
            start_s=i / run.learners + (i >= first_site) * run.late * run.steps / first_site,
            jitter=STEP_JITTER,
        )
        for i, step_s in enumerate(torch.linspace(1, run.slowest, run.learners).tolist())
    ]
    trainers: dict[int, DefaultTrainer] = {}
    cluster = VirtualCluster(
        specs,
        model=lambda _: copy.deepcopy(model, {id(one): one for one in shared}),
        begin=lambda i, own: trainers.update({i: DefaultTrainer(run, own, epoch)}),
        step=lambda i, _: trainers[i].step(),
        settings=settings_in(run.method),
        seed=run.seed + 1,
        bytes_per_s=bf16_bytes / run.model_steps if run.model_steps else 0.0,
    )
    while epoch.progress < 1:
        cluster.run_until(cluster.now + 1)
    cluster.run_until(cluster.now + LAST_SYNC_STEPS + 2 * run.model_steps)
    if violations := cluster.check():
        raise RuntimeError(f"an invariant of the virtual cluster did not hold in {run}: {violations[0]}")
    return cluster
