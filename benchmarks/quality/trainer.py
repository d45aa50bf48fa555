"""The inner training step."""

from __future__ import annotations

import re
from dataclasses import dataclass

import torch
from torch import nn

from benchmarks.quality.task import Recipe

ROWS_AT_ONCE = 64  # a larger batch is accumulated, so that it stays in the caches
IN_A_BLOCK = re.compile(r"\.\d+\.")


class Muon(torch.optim.Optimizer):
    """torch.optim.Muon with adjust_lr_fn="match_rms_adamw", in f32, because bf16 is slow on a CPU."""

    WEIGHT_DECAY, ITERATIONS, COEFFICIENTS = 0.01, 5, (3.4445, -4.7750, 2.0315)

    def __init__(self, matrices: list[nn.Parameter], lr: float = 0.0) -> None:
        super().__init__(matrices, {"lr": lr, "momentum": 0.95})
        for matrix in matrices:
            self.state[matrix]["momentum_buffer"] = torch.zeros_like(matrix)

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        (group,), (a, b, c) = self.param_groups, self.COEFFICIENTS
        lr, momentum = group["lr"], group["momentum"]
        for matrix in group["params"]:
            update = matrix.grad.lerp(self.state[matrix]["momentum_buffer"].lerp_(matrix.grad, 1 - momentum), momentum)
            tall = matrix.shape[0] > matrix.shape[1]
            x = (update.T if tall else update) / update.norm().clamp(min=1e-7)
            for _ in range(self.ITERATIONS):
                gram = x @ x.T
                x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
            matrix.mul_(1 - lr * self.WEIGHT_DECAY).sub_(x.T if tall else x, alpha=lr * 0.2 * max(matrix.shape) ** 0.5)


@dataclass(frozen=True)
class Optimizers:
    recipe: Recipe
    lr: float
    table_rate: float  # the factor on the rate of embeddings and heads
    muon: bool  # for the hidden matrices
    beta2: float


class Trainer:
    """One model with its inner optimizers."""

    def __init__(self, model: nn.Module, chosen: Optimizers) -> None:
        self._model, self._recipe, self._lr, self._steps = model, chosen.recipe, chosen.lr, 0
        hidden, tables, rest = [], [], []
        for name, parameter in model.named_parameters():
            if parameter.dim() == 2 and not IN_A_BLOCK.search(name):
                tables.append(parameter)
            else:
                (hidden if parameter.dim() == 2 and chosen.muon else rest).append(parameter)
        groups = [{"params": rest}, {"params": tables, "factor": chosen.table_rate}]
        adamw = torch.optim.AdamW(
            groups, betas=(0.9, chosen.beta2), weight_decay=chosen.recipe.weight_decay, fused=True
        )
        self._optimizers: list[torch.optim.Optimizer] = [adamw]
        if hidden:
            self._optimizers.append(Muon(hidden))

    def step(self, batch: torch.Tensor, progress: float) -> None:
        """Makes one step at this share of the run."""
        self._steps += 1
        self._model.zero_grad()
        for part in batch.split(ROWS_AT_ONCE):
            (self._model(part) * (len(part) / len(batch))).backward()
        nn.utils.clip_grad_norm_(self._model.parameters(), 1.0, foreach=True)
        for optimizer in self._optimizers:
            for group in optimizer.param_groups:
                group["lr"] = self._lr * group.get("factor", 1.0) * self._recipe.schedule(self._steps, progress)
            optimizer.step()
