"""DiLoCo as one writes it with torch.distributed: one blocking all-reduce every few steps, and then the outer step."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import nn


class OuterLoop:
    """All ranks start from the same weights, and call sync() after the same inner steps."""

    def __init__(self, model: nn.Module, lr: float, momentum: float) -> None:
        self._parameters = list(model.parameters())
        self.anchor = nn.utils.parameters_to_vector(self._parameters).detach()
        self.optimizer = torch.optim.SGD([self.anchor], lr=lr, momentum=momentum, nesterov=momentum > 0)

    @torch.no_grad()
    def sync(self) -> None:
        delta = (self.anchor - nn.utils.parameters_to_vector(self._parameters)).bfloat16()
        dist.all_reduce(delta)
        self.anchor.grad = delta.float() / dist.get_world_size()
        self.optimizer.step()
        nn.utils.vector_to_parameters(self.anchor.clone(), self._parameters)
