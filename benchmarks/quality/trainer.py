"""The inner training step."""

from __future__ import annotations

import torch
from torch import nn

from benchmarks.quality.task import schedule

ROWS_AT_ONCE = 64  # a larger batch is accumulated, so that it stays in the caches


class Muon(torch.optim.Optimizer):
    """torch.optim.Muon with adjust_lr_fn="match_rms_adamw", in f32, because bf16 is slow on a CPU."""

    MOMENTUM, WEIGHT_DECAY, ITERATIONS, COEFFICIENTS = 0.95, 0.01, 5, (3.4445, -4.7750, 2.0315)

    def __init__(self, matrices: list[nn.Parameter]) -> None:
        super().__init__(matrices, {"lr": 0.0})
        self._momenta = [torch.zeros_like(matrix) for matrix in matrices]

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        lr, (a, b, c) = self.param_groups[0]["lr"], self.COEFFICIENTS
        for matrix, momentum in zip(self.param_groups[0]["params"], self._momenta, strict=True):
            update = matrix.grad.lerp(momentum.lerp_(matrix.grad, 1 - self.MOMENTUM), self.MOMENTUM)
            tall = matrix.shape[0] > matrix.shape[1]
            x = (update.T if tall else update) / update.norm().clamp(min=1e-7)
            for _ in range(self.ITERATIONS):
                gram = x @ x.T
                x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
            matrix.mul_(1 - lr * self.WEIGHT_DECAY).sub_(x.T if tall else x, alpha=lr * 0.2 * max(matrix.shape) ** 0.5)


class Trainer:
    """One model with its inner optimizers. `muon` takes Muon for the hidden matrices."""

    def __init__(self, model: nn.Module, lr: float, muon: bool) -> None:
        self._model, self._lr, self._steps = model, lr, 0
        hidden = [p for p in model.get_submodule("blocks").parameters() if p.dim() == 2] if muon else []
        rest = [p for p in model.parameters() if not any(p is other for other in hidden)]
        self._optimizers: list[torch.optim.Optimizer] = [torch.optim.AdamW(rest, betas=(0.9, 0.95), fused=True)]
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
            optimizer.param_groups[0]["lr"] = self._lr * schedule(self._steps, progress)
            optimizer.step()
