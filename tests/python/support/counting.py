"""A model that counts its samples, so that its weights show what a run has really trained on."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

VISITS = 8


class CountingModel(torch.nn.ParameterDict):
    """Has a weight for each visit of each sample, in each of `parts` tensors.

    A merge scales updates, so only whether a weight has moved counts. That needs an exact codec and `merge="mean"`.
    """

    def __init__(self, samples: int, parts: int = 4) -> None:
        super().__init__({f"counts{part}": torch.zeros(samples * VISITS) for part in range(parts)})

    def train_on(self, samples: Sequence[int], visits: Sequence[int]) -> None:
        """Makes a step. Two visits of a sample count as one if they have the same number."""
        places = [sample * VISITS + visit % VISITS for sample, visit in zip(samples, visits, strict=True)]
        for counts in self.values():
            counts.data.numpy()[places] += 1


def counts_in(weights: Mapping[str, Tensor]) -> Tensor:
    """Returns how often each part has each sample, as a matrix of parts by samples."""
    return torch.stack([(part.view(-1, VISITS) > 1e-6).sum(1) for name, part in weights.items() if "counts" in name])


def missing(counts: Tensor) -> list[int]:
    """Returns the samples that some part lacks."""
    return (counts == 0).any(0).nonzero().flatten().tolist()


def repeated(counts: Tensor) -> int:
    """Returns the most repetitions that any part has."""
    return int((counts - 1).clamp(min=0).sum(1).max())


class BatchCounter(torch.nn.Module):
    """Has a weight for each batch that any process of a run trains on, in each of `parts` tensors."""

    def __init__(self, batches: int, parts: int = 4) -> None:
        super().__init__()
        self.counts = torch.nn.ParameterList(torch.zeros(batches) for _ in range(parts))

    def forward(self, number: int) -> Tensor:
        """Returns a loss that moves only the weights of that batch."""
        return -sum(part[number] for part in self.counts)


def batches_in(weights: Mapping[str, Tensor]) -> list[set[int]]:
    """Returns the numbers of the batches that each part of a BatchCounter has."""
    return [set(part.nonzero().flatten().tolist()) for name, part in sorted(weights.items()) if "counts" in name]
