"""Recognises Muon and its relatives, for which `preset = pretrain` takes other outer settings."""

from __future__ import annotations

import gc
import re
from collections.abc import Sequence

from torch import Tensor
from torch.optim import Optimizer

from diloco._optim.nested import all_ones, tensors_of

_NAMES = re.compile("muon|dion|scion|gluon|polargrad|shampoo|soap", re.IGNORECASE)
_GROUP_KEYS = ("use_muon", "ns_steps")


def is_orthogonalised(tensors: Sequence[Tensor], optimizer: Optimizer | None = None) -> bool:
    """Whether such an optimizer trains these tensors. Without `optimizer`, those of the process are searched."""
    if optimizer is not None:
        return any(_orthogonalises(one) for _, one in all_ones(optimizer))
    own = set(tensors)
    found = (one for one in gc.get_referrers(*_named_classes(Optimizer)) if issubclass(type(one), Optimizer))
    return any("param_groups" in vars(one) and not own.isdisjoint(tensors_of(one)) for one in found)


def _named_classes(base: type[object]) -> list[type]:
    below = [found for kind in base.__subclasses__() for found in _named_classes(kind)]
    return [base, *below] if _has_name(base) else below


def _has_name(kind: type) -> bool:
    return any(_NAMES.search(base.__name__) for base in kind.__mro__)


def _orthogonalises(optimizer: Optimizer) -> bool:
    return _has_name(type(optimizer)) or any(group.get(key) for group in optimizer.param_groups for key in _GROUP_KEYS)
