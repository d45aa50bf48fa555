"""One training run: data-parallel, or the production cores in simulated time on the same number of tokens."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.peers.race.rules import Adam, Torchft
from benchmarks.peers.race.simulation import torchft_loss
from benchmarks.quality.task import TOKENS
from benchmarks.quality.traffic import bf16_bytes, less_traffic
from benchmarks.quality.trainer import Optimizers, Trainer
from benchmarks.quality.workloads import WORKLOADS
from diloco.sim import LearnerSpec, VirtualCluster

DATA_PARALLEL, TORCHFT = "data-parallel", "torchft"
STEP_JITTER = 0.05
CHECKS = (0.5, 0.75, 1.0)  # shares of a run


def settings_in(method: str) -> dict[str, Any]:
    return dict(word.split("=", 1) for word in method.split() if "=" in word)


@dataclass(frozen=True)
class Run:
    """Time is counted in steps."""

    method: str  # DATA_PARALLEL, or settings such as "preset=auto sync_every=32", which may follow TORCHFT
    task: str = "gpt"
    learners: int = 4
    lr: float = 6e-3
    seed: int = 0
    steps: int = 1200
    muon: bool = False
    model_steps: float = 0.0  # the time that the model needs over a link in bf16; 0 is a free link
    table_rate: float = 1.0  # the factor on the rate of embeddings and heads
    beta2: float = 0.95

    def settings(self) -> dict[str, Any]:
        return settings_in(self.method)

    def trainer(self, model: nn.Module) -> Trainer:
        return Trainer(model, Optimizers(WORKLOADS[self.task].recipe, self.lr, self.table_rate, self.muon, self.beta2))


@dataclass(frozen=True)
class Outcome:
    loss: float  # held-out, of the global weights
    complete_rounds: float = 1.0  # the share of the rounds that had all learners
    merged: float = 1.0  # the share of the tokens that was merged, for the learner with the least
    steps_between_syncs: float = 1.0
    less_traffic: float = 0.0  # times, than the whole model in bf16 both ways at every step; 0: not recorded
    trails: float = 0.0  # the largest share by which that loss exceeded a learner's, at CHECKS
    duration: float = 1.0  # from the start to the last merge, over the time of an equal share of the steps
    commit: str = ""


def train(run: Run) -> Outcome:
    torch.set_num_threads(1)
    return {DATA_PARALLEL: data_parallel, TORCHFT: torchft}.get(run.method.split()[0], decoupled)(run)


def data_parallel(run: Run) -> Outcome:
    workload = WORKLOADS[run.task]
    model = workload.model(run.seed)
    batch = workload.batches(run.seed, run.learners * workload.batch)
    trainer = run.trainer(model)
    for step in range(run.steps):
        trainer.step(batch(), step / run.steps)
    return Outcome(workload.held_out_loss(model), less_traffic=1.0)


def torchft(run: Run) -> Outcome:
    """The arithmetic of torchft's DiLoCo as the race has it: four learners on the small task, which exchange f32."""
    settings = Torchft(lr=run.lr, **{name: json.loads(value) for name, value in run.settings().items()})
    loss = torchft_loss(settings, Adam(run.steps, run.beta2))
    return Outcome(loss, steps_between_syncs=settings.sync_every, less_traffic=settings.sync_every / 2)


def decoupled(run: Run, bf16_products: bool = False) -> Outcome:
    workload = WORKLOADS[run.task]
    model = workload.model(run.seed)
    specs = [LearnerSpec(f"l{i}", tokens_per_step=TOKENS, jitter=STEP_JITTER) for i in range(run.learners)]
    batches = [workload.batches(1000 * run.seed + i, workload.batch) for i in range(run.learners)]
    trainers: dict[int, Trainer] = {}
    cluster: VirtualCluster = VirtualCluster(
        specs,
        model=lambda _: workload.model(run.seed),
        begin=lambda i, own: trainers.update({i: run.trainer(own)}),
        step=lambda i, _: trainers[i].step(batches[i](), cluster.now / run.steps),
        settings=run.settings(),
        seed=run.seed + 1,
        bf16_products=bf16_products,
        **link(model, run.model_steps),
    )

    def loss_of(weights: dict[str, Tensor]) -> float:
        for name, values in weights.items():
            model.get_parameter(name).data = values
        return workload.held_out_loss(model)

    trails = []
    for share in CHECKS:
        cluster.run_until(share * run.steps)
        own, loss = loss_of(cluster.parameters(0)), loss_of(cluster.global_parameters())
        trails.append(loss / own - 1)
    merges = checked_merges(cluster, run)
    trainers.clear()
    return Outcome(
        loss=loss,
        trails=max(trails),
        complete_rounds=sum(len(merge["members"]) == run.learners for merge in merges) / len(merges),
        merged=min(cluster.merged_fraction(spec.id) for spec in specs),
        steps_between_syncs=run.steps * len(cluster.fragments()) / len(merges),
        less_traffic=less_traffic(model, run.settings(), merges, run.learners, run.steps),
    )


def link(model: nn.Module, model_steps: float) -> dict[str, Any]:
    """Returns the cluster's options for links on which the model in bf16 needs that many steps, or for free ones."""
    return {"bytes_per_s": bf16_bytes(model) / model_steps, "delay_s": 0.1} if model_steps else {}


def checked_merges(cluster: VirtualCluster, run: object) -> list[dict[str, Any]]:
    """Returns the event log's records of merges. Raises RuntimeError if an invariant of the cluster did not hold."""
    if violations := cluster.check():
        raise RuntimeError(f"an invariant of the virtual cluster did not hold in {run}: {violations[0]}")
    return [event for event in map(json.loads, cluster.records()) if event["event"] == "merge"]
