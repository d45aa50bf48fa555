"""The byte-level model of the demo and of chaos, and its loss. By default it has about 0.29 M parameters."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional

from diloco._lab.workload.transformer import ModelShape, Transformer

VOCABULARY = 256
CONTEXT = 128
BATCH = 4


class ByteModel(Transformer):
    """Predicts the next byte. The same seed gives the same weights.

    Without ALiBi, the loss rests on a plateau until attention has found the previous bytes in a long context. That
    happens at a random step, which puts equally good short runs several percent apart.
    """

    def __init__(self, seed: int = 0, width: int = 96, blocks: int = 2, heads: int = 3, alibi: bool = True) -> None:
        with torch.random.fork_rng():
            torch.manual_seed(seed)
            super().__init__(
                ModelShape(VOCABULARY, CONTEXT, width, blocks, heads, activation=functional.gelu, alibi=alibi)
            )


def loss_of(model: nn.Module, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Returns the mean cross-entropy in nats per byte."""
    return functional.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())


@torch.no_grad()
def held_out_loss(model: nn.Module, windows: torch.Tensor, batch: int = 16) -> float:
    """Returns the mean loss over all windows of `data.held_out_windows`."""
    total = 0.0
    for part in torch.split(windows, batch):
        total += float(loss_of(model, part[:, :-1], part[:, 1:])) * len(part)
    return total / len(windows)
