"""Optimizers inside optimizers, and the modes of those that swap weights for evaluation."""

from __future__ import annotations

from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from diloco._model.combined_optimizer import inner_optimizers


def tensors_of(optimizer: Optimizer) -> list[Tensor]:
    return [tensor for group in optimizer.param_groups for tensor in group["params"]]


def is_torchs(optimizer: Optimizer) -> bool:
    """Returns whether it is one of torch.optim's classes, whose state is known."""
    return type(optimizer).__module__.startswith("torch.optim")


def local_optimizers(optimizer: Optimizer | None) -> list[Optimizer]:
    """Returns the optimizers that the user made, with this rank's own in place of a ZeroRedundancyOptimizer."""
    found = []
    for one in inner_optimizers(optimizer):
        own = getattr(one, "optim", None) if hasattr(one, "consolidate_state_dict") else None
        found.append(own if isinstance(own, Optimizer) else one)
    return found


def all_optimizers(optimizer: Optimizer | None) -> list[tuple[str, Optimizer]]:
    """Returns the local optimizers with the prefix "", and those in their attributes with prefixes like "base/"."""
    found = [("", one) for one in local_optimizers(optimizer)]
    for prefix, one in found:  # the list grows, so that deeper levels are visited too
        for name, value in vars(one).items():
            for member in _members(value) if name not in ("state", "param_groups") else []:
                if isinstance(member, Optimizer) and not any(member is known for _, known in found):
                    found.append((f"{prefix}{name}/", member))
    return found


def rated(optimizer: Optimizer) -> list[Optimizer]:
    """Returns the optimizers whose groups have the learning rates: itself, or for a container those in it."""

    def has_rates(one: Optimizer) -> bool:
        return all("lr" in group for group in one.param_groups)

    if has_rates(optimizer):
        return [optimizer]
    found, taken = [], set[Tensor]()
    for _, one in all_optimizers(optimizer):
        if has_rates(one) and taken.isdisjoint(tensors_of(one)):
            found.append(one)
            taken.update(tensors_of(one))
    return found or [optimizer]


def _members(value: Any) -> list[Any]:
    if isinstance(value, dict):
        return list(value.values())
    return list(value) if isinstance(value, list | tuple) else [value]


def groups_with_modes(optimizer: Optimizer | None) -> list[dict[str, Any]]:
    """Returns the groups of schedule-free optimizers, whose eval() puts averaged weights into the parameters."""
    return [group for one in _with_modes(optimizer) for group in one.param_groups]


def in_eval_mode(optimizer: Optimizer | None) -> bool:
    return any(not group["train_mode"] for group in groups_with_modes(optimizer))


def to_train_mode(optimizer: Optimizer | None) -> None:
    for one in _with_modes(optimizer):
        one.train()


def _with_modes(optimizer: Optimizer | None) -> list[Any]:
    ones = inner_optimizers(optimizer)
    return [one for one in ones if hasattr(one, "train") and all("train_mode" in group for group in one.param_groups)]
