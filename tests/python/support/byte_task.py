"""A small network that predicts bytes of text, trained by the production cores in simulated time."""

import json
import math
import sys
from pathlib import Path

import torch
from torch import nn

sys.path.append(str(Path(__file__).parents[3]))

from benchmarks.quality.next_byte import HELD_OUT, TRAIN, Network
from diloco.sim import LearnerSpec, VirtualCluster

STEPS = 400


def adamw(model):
    return torch.optim.AdamW(model.parameters(), lr=5e-3, fused=True)


class Trainee:
    def __init__(self, model, batch, optimizer=adamw):
        self.model, self.batch, self.data, self.steps = model, batch, TRAIN, 0
        self.optimizer = optimizer(model)
        self.rate = self.optimizer.param_groups[0]["lr"]

    def step(self, factor):
        self.steps += 1
        self.optimizer.param_groups[0]["lr"] = self.rate * factor
        self.optimizer.zero_grad()
        self.model(self.data[torch.randint(len(self.data), (self.batch,))]).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0, foreach=True)
        self.optimizer.step()
        return self.batch


def decay(now, _steps):
    return 0.55 + 0.45 * math.cos(math.pi * now / STEPS)


class Run(VirtualCluster):
    """`schedule` gives the factor on the rate, from the time and a learner's own steps."""

    def __init__(
        self, step_s=(1, 1, 1, 1), batches=(32,) * 4, schedule=decay, model=Network, optimizer=adamw, **settings
    ):
        self.trainees, self._make = {}, model
        super().__init__(
            [LearnerSpec(f"l{i}", seconds, jitter=0.05) for i, seconds in enumerate(step_s)],
            model=lambda _: model(),
            begin=lambda i, module: self.trainees.update({i: Trainee(module, batches[i], optimizer)}),
            step=lambda i, _: self.trainees[i].step(schedule(self.now, self.trainees[i].steps + 1)),
            **{"preset": "auto"} | settings,
        )
        self.run_until(0.5)

    def final_loss(self):
        self.run_until(STEPS)
        assert self.check() == []
        model = self._make()
        model.load_state_dict(self.global_parameters())
        return model(HELD_OUT).item()

    def named(self):
        return {row["id"] for row in self.status()["learners"] if row["outliers"]}

    def logged(self, kind):
        return [event for event in map(json.loads, self.records()) if event["event"] == kind]

    def fates(self):
        return {event["fate"] for event in self.logged("outlier")}

    def said(self, words):
        return [line for line in self.log_lines() if words in line]
