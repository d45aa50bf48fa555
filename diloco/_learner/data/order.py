"""The shuffled order of samples or files. Stored positions refer to it, so it must stay the same in every release."""

import torch


def permutation(count: int, seed: int) -> torch.Tensor:
    return torch.randperm(count, generator=torch.Generator().manual_seed(seed), device="cpu")
