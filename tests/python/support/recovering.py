"""A learner with moments, a schedule and a position in its data, for the tests of recovery and snapshots."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

import torch
from toys import loss_of, small_model

import diloco

T = TypeVar("T")


class Position:
    """Number of the next batch."""

    def __init__(self, at: int = 0) -> None:
        self.at = at

    def take(self) -> int:
        self.at += 1
        return self.at - 1

    def state_dict(self) -> dict[str, int]:
        return {"at": self.at}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.at = state["at"]


def adamw(parameters: Any) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=0.01)


class Trainer:
    DECAY = 0.999

    def __init__(self, syncer: Any, name: str, make: Any = adamw, model: Any = None, **options: Any) -> None:
        self.model = model or small_model()
        self.opt = diloco.DiLoCoOptimizer(
            make(list(self.model.parameters())),
            self.model,
            syncer.endpoint,
            learner_id=name,
            tokens=lambda: 16,
            **options,
        )
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.opt, self.DECAY)
        self.data = Position()

    def recover(self, **options: Any) -> diloco.Recovery:
        return self.opt.recover(shared={"scheduler": self.scheduler}, own={"data": self.data}, **options)

    def step(self) -> None:
        loss_of(self.model, self.data.take()).backward()
        self.idle()

    def idle(self) -> None:
        """Without gradients a step leaves the moments as they are."""
        self.opt.step()
        self.opt.zero_grad()
        self.scheduler.step()
        time.sleep(0.002)  # the pace of a step

    def train_until_merged(self) -> None:
        while self.opt.stats()["contributions_merged"] < 4:
            self.step()

    def moments(self) -> dict[str, dict[str, Any]]:
        return copy.deepcopy({name: self.opt.state.get(p, {}) for name, p in self.model.named_parameters()})


def meanwhile(call: Callable[[], T], *steps: Callable[[], object]) -> T:
    """The result of `call`, which runs on another thread while this one makes steps."""
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(call)
        while not result.done():
            for step in steps:
                step()
        return result.result()


def assert_equal(left: Any, right: Any) -> None:
    torch.testing.assert_close(left, right, rtol=0, atol=0)


def while_it_stands(donor: diloco.DiLoCoOptimizer, call: Callable[[], T]) -> T:
    """From a callback of another library's Trainer, between two steps: `call` runs, and the donor answers as if it
    were in the next one."""
    step = donor.stats()["total_steps"] + 1

    def answer() -> None:
        donor.learner._runtime.session.native.boundary(1, 0.0, lambda: None)
        donor.learner._runtime.donor.answer(step)
        time.sleep(0.002)  # the pace of a step

    while donor.stats()["contributions_merged"] < 4:
        answer()
    return meanwhile(call, answer)
