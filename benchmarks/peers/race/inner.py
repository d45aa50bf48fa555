"""The model, batches and inner optimizer of one learner, from the small task of the quality results."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from benchmarks.peers.race.rules import CONSTANT, SEED, Adam, Record
from benchmarks.quality.workloads import WORKLOADS, Workload, draw

WORKLOAD = WORKLOADS["small"]
Weights = dict[str, Tensor]


class Inner:
    """The step of the study in two halves, because each contestant wraps the model or the optimizer."""

    def __init__(
        self, rank: int, lr: float, seed: int = SEED, workload: Workload = WORKLOAD, adam: Adam = CONSTANT
    ) -> None:
        self.model, self._workload = workload.model(seed), workload
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr, betas=(0.9, adam.beta2), fused=True)
        self._lr, self._decay_steps, self.steps = lr, adam.decay_steps, 0
        self._rows, self._generator = workload.rows(False), torch.Generator().manual_seed(1000 * seed + rank)

    def batch(self) -> Tensor:
        return draw(self._rows, self._workload.batch, self._generator)

    def prepare(self, loss: Tensor) -> None:
        """Does everything before optimizer.step()."""
        progress = self.steps / self._decay_steps
        self.steps += 1
        self.optimizer.param_groups[0]["lr"] = self._lr * self._workload.recipe.schedule(self.steps, progress)
        self.model.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0, foreach=True)

    def state_dict(self) -> Record:
        position = {"steps": self.steps, "batches": self._generator.get_state()}
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict(), **position}

    def load_state_dict(self, state: Record) -> None:
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])
        self.steps = state["steps"]
        self._generator.set_state(state["batches"])


def held_out_loss(weights: Weights) -> float:
    model = WORKLOAD.model(SEED)
    model.load_state_dict(weights)
    return WORKLOAD.held_out_loss(model)


def fragment_names(model: nn.Module, count: int) -> list[list[str]]:
    """Splits the parameters into fragments of nearly equal size for torchft, which leaves that to its user."""
    sizes = {name: parameter.numel() for name, parameter in model.named_parameters()}
    fragments: list[list[str]] = [[] for _ in range(count)]
    for name in sorted(sizes, key=lambda name: -sizes[name]):
        min(fragments, key=lambda names: sum(sizes[other] for other in names)).append(name)
    return fragments


def outer_optimizer(parameters: list[Tensor], lr: float, momentum: float) -> torch.optim.SGD:
    return torch.optim.SGD(parameters, lr=lr, momentum=momentum, nesterov=momentum > 0)
