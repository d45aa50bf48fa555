"""Counts the tokens of a batch for frameworks that do not."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch


def count_tokens(batch: Any) -> int:
    """Counts the elements of `input_ids`, or of a first integer tensor with two or more dimensions, or else samples."""
    if isinstance(batch, Mapping) and "input_ids" in batch:
        return int(batch["input_ids"].numel())
    while isinstance(batch, (Mapping, list, tuple)) and batch:
        batch = next(iter(batch.values())) if isinstance(batch, Mapping) else batch[0]
    if not isinstance(batch, torch.Tensor):
        raise TypeError(
            f"cannot tell how many tokens are in a batch that begins with a {type(batch).__name__}; expected a tensor. "
            "Give DiLoCoCallback(tokens=...) a function of the batch"
        )
    if batch.dim() >= 2 and not batch.is_floating_point():
        return batch.numel()
    return len(batch) if batch.dim() else 1


def tokens_or_samples(batch_size: int | None) -> Callable[[Any], int]:
    """Returns a count_tokens() that takes a batch of an unknown kind for `batch_size` samples."""

    def count(batch: Any) -> int:
        try:
            return count_tokens(batch)
        except (TypeError, AttributeError):
            return batch_size or 1

    return count
