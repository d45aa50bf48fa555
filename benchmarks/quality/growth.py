"""A run that has more learners for the second quarter of its tokens."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import nn

from benchmarks.quality.run import DATA_PARALLEL, STEP_JITTER, Outcome, Run
from benchmarks.quality.task import TOKENS
from benchmarks.quality.trainer import Trainer
from benchmarks.quality.workloads import WORKLOADS
from diloco.sim import LearnerSpec, VirtualCluster

GROWS_AT, SHRINKS_AT = 0.25, 0.5
DELIVERY_STEPS = 20


@dataclass(frozen=True)
class GrowingRun(Run):
    """It has the tokens of `learners` that make `steps`. Those who join take the first one's optimizer state."""

    most_learners: int = 0


def train_growing(run: GrowingRun) -> Outcome:
    torch.set_num_threads(1)
    return _data_parallel(run) if run.method == DATA_PARALLEL else _decoupled(run)


def _data_parallel(run: GrowingRun) -> Outcome:
    workload, total, made = WORKLOADS[run.task], run.learners * run.steps, 0
    model, batch = workload.model(run.seed), workload.batches(run.seed, workload.batch)
    trainer = run.trainer(model)
    while made < total:
        ranks = run.most_learners if GROWS_AT <= made / total < SHRINKS_AT else run.learners
        trainer.step(torch.cat([batch() for _ in range(ranks)]), made / total)
        made += ranks
    return Outcome(workload.held_out_loss(model))


def _decoupled(run: GrowingRun) -> Outcome:
    workload, total, made = WORKLOADS[run.task], run.learners * run.steps, 0
    batches = [workload.batches(1000 * run.seed + i, workload.batch) for i in range(run.most_learners)]
    trainers: dict[int, Trainer] = {}

    def begin(learner: int, model: nn.Module) -> None:
        trainers[learner] = run.trainer(model)
        if learner >= run.learners:
            trainers[learner].recover_from(trainers[0])

    def step(learner: int, model: nn.Module) -> int:
        nonlocal made
        is_added = learner >= run.learners
        # Like a launched learner, an added one waits for the run's weights, which it adopts after its first step.
        if made >= (SHRINKS_AT if is_added else 1) * total or (is_added and not cluster.steps(learner)):
            return 0
        trainers[learner].step(batches[learner](), made / total)
        made += 1
        return TOKENS

    def deliver(share: float) -> None:
        while made < share * total:
            cluster.run_until(cluster.now + 1)
        cluster.run_until(cluster.now + DELIVERY_STEPS)

    starts = [(i >= run.learners) * GROWS_AT * run.steps for i in range(run.most_learners)]
    cluster: VirtualCluster = VirtualCluster(
        [LearnerSpec(f"l{i}", start_s=start_s, jitter=STEP_JITTER) for i, start_s in enumerate(starts)],
        model=lambda _: workload.model(run.seed),
        begin=begin,
        step=step,
        settings=run.settings(),
        seed=run.seed + 1,
    )
    deliver(SHRINKS_AT)
    for learner in range(run.learners, run.most_learners):
        cluster.kill_learner(learner)
    deliver(1)
    if violations := cluster.check():
        raise RuntimeError(f"an invariant of the virtual cluster did not hold in {run}: {violations[0]}")
    model = workload.model(run.seed)
    model.load_state_dict(cluster.global_parameters())
    between = cluster.now * len(cluster.fragments()) / len(cluster.merges())
    return Outcome(workload.held_out_loss(model), steps_between_syncs=between)
