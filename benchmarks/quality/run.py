"""One training run: data-parallel, or the production cores in simulated time on the same number of tokens."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from task import BATCH, TASKS, TOKENS, Model, Trainer, held_out_loss

from diloco.sim import LearnerSpec, VirtualCluster

DATA_PARALLEL = "data-parallel"
STEP_JITTER = 0.05


@dataclass(frozen=True)
class Run:
    """Time is counted in steps of the fastest learner."""

    method: str  # DATA_PARALLEL, or settings separated by blanks: "preset=pretrain sync_every=32"
    task: str = "gpt"
    learners: int = 4
    lr: float = 6e-3
    seed: int = 0
    steps: int = 1200
    muon: bool = False
    model_steps: float = 0.0  # the time that the model needs over a link in bf16; 0 is a free link
    step_times: tuple[float, ...] = ()  # of each learner; all are 1 if this is empty
    last_link_slower: float = 1.0  # the last learner's link is so many times slower

    def step_time(self, learner: int) -> float:
        return self.step_times[learner] if self.step_times else 1.0


@dataclass(frozen=True)
class Outcome:
    loss: float  # held-out, of the global weights
    complete_rounds: float = 1.0  # the share of the rounds that had all learners
    merged: float = 1.0  # the share of the tokens that was merged, for the learner with the least
    steps_between_syncs: float = 1.0


def train(run: Run) -> Outcome:
    torch.set_num_threads(1)
    return data_parallel(run) if run.method == DATA_PARALLEL else decoupled(run)


def data_parallel(run: Run) -> Outcome:
    """A step has the tokens that all learners process in that time, so it never waits for a straggler."""
    task = TASKS[run.task]
    model = Model(task, run.seed)
    batch = round(sum(BATCH / run.step_time(i) for i in range(run.learners)))
    trainer = Trainer(task, model, run.seed, run.lr, batch, run.muon)
    for step in range(run.steps):
        trainer.step(step / run.steps)
    return Outcome(held_out_loss(task, model))


def decoupled(run: Run) -> Outcome:
    task = TASKS[run.task]
    model = Model(task, run.seed)
    rate = 2 * sum(p.numel() for p in model.parameters()) / run.model_steps if run.model_steps else 0.0
    slower = [1.0] * (run.learners - 1) + [run.last_link_slower]
    specs = [
        LearnerSpec(f"l{i}", run.step_time(i), tokens_per_step=TOKENS, jitter=STEP_JITTER, bytes_per_s=rate / slower[i])
        for i in range(run.learners)
    ]
    trainers: dict[int, Trainer] = {}

    def begin(learner: int, own: Model) -> None:
        trainers[learner] = Trainer(task, own, 1000 * run.seed + learner, run.lr, muon=run.muon)

    cluster: VirtualCluster = VirtualCluster(
        specs,
        model=lambda _: Model(task, run.seed),
        begin=begin,
        step=lambda learner, _: trainers[learner].step(cluster.now / run.steps),
        settings=dict(setting.split("=", 1) for setting in run.method.split()),
        seed=run.seed + 1,
        delay_s=0.1 if run.model_steps else 0.01,
    )
    cluster.run_until(run.steps)
    if violations := cluster.check():
        raise RuntimeError(f"an invariant of the virtual cluster did not hold in {run}: {violations[0]}")
    model.load_state_dict(cluster.global_parameters())
    merges = cluster.merges()
    return Outcome(
        loss=held_out_loss(task, model),
        complete_rounds=sum(len(merge.members) == run.learners for merge in merges) / len(merges),
        merged=min(cluster.merged_fraction(spec.id) for spec in specs),
        steps_between_syncs=run.steps * len(cluster.fragments()) / len(merges),
    )
