"""A model with every kind of tensor that a state_dict() has. As a script it is a learner of `diloco launch`."""

from __future__ import annotations

import math
import sys

import torch
from torch import nn

import diloco

FIRST_COUNT = 2**55 + 250  # no float holds it, and its lowest byte soon overflows


class Whole(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.norm, self.last = nn.Linear(32, 32), nn.BatchNorm1d(32), nn.Linear(32, 32)
        self.last.weight = self.first.weight
        self.count = nn.Buffer(torch.tensor(FIRST_COUNT))
        self.begun = nn.Buffer(torch.tensor([False, False]))
        self.level = nn.Buffer(torch.zeros(4, 32))
        self.lowest = nn.Buffer(torch.full((2,), math.inf))
        self.table = nn.Buffer(torch.randn(3, 5).bfloat16())
        self.turns = nn.Buffer(torch.randn(3, dtype=torch.complex64))
        self.positions = nn.Buffer(torch.arange(-3, 3).expand(2, -1))
        self.causal = nn.Buffer(torch.full((256, 256), -math.inf).triu(1))
        self.window = nn.Buffer(torch.ones(1, 256, 256, dtype=torch.bool).tril().triu(-8))
        self.cache = nn.Buffer(torch.zeros(3), persistent=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.count += 1
        self.begun[:1].fill_(True)
        self.level = inputs[:4]  # replaced, by memory that is not the model's
        self.lowest[:1] = torch.minimum(self.lowest[:1], inputs.min())
        return self.last(self.norm(self.first(inputs))).square().mean()


def blank() -> Whole:
    model = Whole()
    model.positions = model.positions.clone()
    for tensor in model.state_dict().values():
        tensor.zero_()
    return model


def train(model: nn.Module, optimizer: torch.optim.Optimizer, inputs: torch.Tensor) -> None:
    optimizer.zero_grad()
    model(inputs).backward()
    optimizer.step()


def assert_equal(got: dict[str, torch.Tensor], wanted: dict[str, torch.Tensor]) -> None:
    torch.testing.assert_close(got, wanted, rtol=0, atol=0)


if __name__ == "__main__":
    model, (index, _) = Whole(), diloco.data.share()
    optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model, tokens=lambda: 1)
    while not optimizer.finished:
        train(model, optimizer, torch.randn(8, 32) + index)
    optimizer.close(finish=True)
    torch.save(model.state_dict(), f"{sys.argv[1]}/{index}.pt")
