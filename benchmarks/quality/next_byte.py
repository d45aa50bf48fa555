"""A narrow network that predicts a byte of Python's language reference from the four before it."""

from __future__ import annotations

from pydoc_data.topics import topics

import torch
from torch import Tensor, nn

CONTEXT = 4
_TEXT = " ".join(" ".join(topics[key] for key in sorted(topics)).split())
_WINDOWS = torch.tensor(list(_TEXT.encode("ascii", "ignore"))).unfold(0, CONTEXT + 1, 1)
HELD_OUT, TRAIN = _WINDOWS[::100], _WINDOWS[1::2]


class Network(nn.Module):
    def __init__(self, experts: int = 0, seed: int = 0) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.embed, self.up, self.mid = nn.Embedding(128, 8), nn.Linear(8 * CONTEXT, 48), nn.Linear(48, 48)
        self.experts = nn.ModuleList(nn.Linear(48, 48, bias=False) for _ in range(experts))
        self.lm_head, self.scale = nn.Linear(48, 128), nn.Parameter(torch.ones(()))

    def forward(self, rows: Tensor) -> Tensor:
        hidden = self.mid(self.up(self.embed(rows[:, :-1]).flatten(1)).relu()).relu()
        for expert in self.experts:  # Each is used about once in a hundred steps, and otherwise has a gradient of zero.
            hidden = hidden + 0.1 * (torch.rand(()) < 0.01) * expert(hidden)
        return nn.functional.cross_entropy(self.scale * self.lm_head(hidden), rows[:, -1])
