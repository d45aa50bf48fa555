"""What can go wrong with one learner without producing a NaN."""

from __future__ import annotations

from copy import deepcopy

import torch
from torch import Tensor, nn

from benchmarks.quality.trainer import Optimizers, Trainer

BEGINS_AT = 0.7  # of the run
FAULTS = {
    "flip": "a weight grows by 1,000",
    "reload": "reloads its first weights",
    "rate": "30 times the rate",
    "data": "random data",
}


class FaultyTrainer(Trainer):
    """The faults of the weights happen once, and the others last."""

    def __init__(self, model: nn.Module, chosen: Optimizers, fault: str) -> None:
        if fault not in FAULTS:
            raise ValueError(f"expected a fault among {', '.join(FAULTS)}, got {fault!r}")
        super().__init__(model, chosen)
        self._fault, self._begun = fault, False
        self._first_weights = deepcopy(model.state_dict())
        self._random = torch.Generator().manual_seed(0)

    def step(self, batch: Tensor, progress: float) -> None:
        if progress >= BEGINS_AT and not self._begun:
            self._begin()
        if self._begun and self._fault == "data":
            vocabulary = len(self._first_weights["embed.weight"])
            batch = torch.randint(vocabulary, batch.shape, generator=self._random)
        super().step(batch, progress)

    def _begin(self) -> None:
        self._begun = True
        if self._fault == "flip":
            next(p for p in self._model.get_submodule("blocks").parameters() if p.dim() == 2).data[0, 0] += 1000
        elif self._fault == "reload":
            self._model.load_state_dict(self._first_weights)
        elif self._fault == "rate":
            self._lr *= 30
