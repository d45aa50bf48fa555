"""A fixed number of accelerators, as one data-parallel job or M learners, with the same failures for the same time."""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from diloco._lab.evidence import data
from diloco._lab.evidence.model import TinyModel
from diloco._lab.evidence.train import STEPS, TOKENS, Result, Worker, global_loss, held_out_loss
from diloco._lab.sim import LearnerSpec, VirtualCluster
from diloco._lab.simulate.fleet import fleet_failures, pauses

UNITS = 8  # of accelerators: a step of one of them is a batch of the other experiments
LOOK_S = 20.0
LR = 3e-3


class Units(data.WindowStream):
    """The streams of several units side by side; a learner has those of its accelerators, whatever their grouping."""

    def __init__(self, seed: int, units: range) -> None:
        self.streams = [data.WindowStream(seed, unit, UNITS, True) for unit in units]

    def next(self) -> Tensor:
        return torch.cat([stream.next() for stream in self.streams])


@dataclass(frozen=True)
class FailureConfig:
    """Describes a run under failures. With 0 `learners` it is data-parallel, and with 0 `chips` nothing fails."""

    learners: int
    chips: float
    steps: int = STEPS

    def run(self, seed: int) -> Result:
        return self.run_parallel(seed) if self.learners == 0 else self.run_learners(seed)

    def stops(self, seed: int, learner: int) -> list[tuple[float, float]]:
        if self.chips == 0.0:
            return []
        failures = fleet_failures(self.chips, float(self.steps), seed + 1)
        return pauses(failures, learner, max(1, self.learners), float(self.steps))

    @property
    def full_tokens(self) -> float:
        return float(self.steps * UNITS * TOKENS)

    def values(self, loss: float, half: float, tokens: int, merged: float) -> dict[str, float]:
        goodput = tokens / self.full_tokens
        return {"loss": loss, "loss_half": half, "goodput": goodput, "merged": merged, "tokens": float(tokens)}

    def run_parallel(self, seed: int) -> Result:
        """Trains data-parallel, with one step a second outside the stops."""
        model = TinyModel(data.VOCABULARY, seed)
        worker = Worker(model, Units(seed, range(UNITS)), LR)
        result = Result()
        half = math.nan
        stops = self.stops(seed, 0)
        now, looked, made = 0.0, 0.0, 0
        while True:
            end = now + 1.0
            while stops and stops[0][0] < end:
                start, until = stops.pop(0)
                end += until - start
            while looked + LOOK_S < min(end, self.steps + 0.5):
                looked += LOOK_S
                result.curve.append((looked, held_out_loss(model, seed)))
            if end > self.steps:
                break
            now = end
            worker.step(now / self.steps)
            made += 1
            if math.isnan(half) and 2 * made >= self.steps:
                half = held_out_loss(model, seed)
        result.values = self.values(held_out_loss(model, seed), half, made * UNITS * TOKENS, 1.0)
        return result

    def run_learners(self, seed: int) -> Result:
        units = UNITS // self.learners
        workers: dict[int, Worker] = {}

        def begin(learner: int, model: nn.Module) -> None:
            workers[learner] = Worker(model, Units(seed, range(learner * units, (learner + 1) * units)), LR)

        def step(learner: int, model: nn.Module) -> int:
            workers[learner].step(cluster.now / self.steps)
            return units * TOKENS

        cluster = VirtualCluster(
            [
                LearnerSpec(f"l{i}", 1.0, 0.0, units * TOKENS, 0.05, pauses=tuple(self.stops(seed, i)))
                for i in range(self.learners)
            ],
            preset="none",
            model=lambda _: TinyModel(data.VOCABULARY, seed),
            begin=begin,
            step=step,
            seed=seed + 1,
            delay_s=0.05,
            sync_every=24,
            num_fragments=8,
        )
        evaluated = TinyModel(data.VOCABULARY, seed)

        result = Result()
        half = math.nan
        at = 0.0
        while at < self.steps:
            at = min(at + LOOK_S, float(self.steps))
            cluster.run_until(at)
            result.curve.append((at, global_loss(cluster, evaluated, seed)))
            processed = sum(worker.steps for worker in workers.values()) * units * TOKENS
            if math.isnan(half) and 2 * processed >= self.full_tokens:
                half = result.curve[-1][1]
        ledgers = [cluster.ledger(i) for i in range(self.learners)]
        merged = sum(ledger.merged for ledger in ledgers) / max(1, sum(ledger.processed for ledger in ledgers))
        result.values = self.values(result.curve[-1][1], half, processed, merged)
        return result
