"""What the syncer is told about the inner optimizer: whether it is a relative of Muon, its stride and momentum."""

from __future__ import annotations

import gc
import math
import weakref
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from diloco._base.light import light
from diloco._model.nested_optimizers import all_optimizers, tensors_of
from diloco._model.optim.kinds import momentum_key, normalises, orthogonalises
from diloco._model.optim.scaling import StandIn


class Traits:
    """Of the optimizers that train these tensors. Without `optimizer`, those of the process are searched."""

    def __init__(self, tensors: Sequence[Tensor], optimizer: Optimizer | None = None) -> None:
        ones = _search(tensors) if optimizer is None else [one for _, one in all_optimizers(optimizer)]
        self.orthogonal = any(orthogonalises(one, group) for one in ones for group in one.param_groups)
        self._ones = [weakref.ref(one) for one in ones]
        self.count_weights()

    def optimizers(self) -> list[Optimizer]:
        """Returns those that still exist. Wrappers and the optimizers inside them are both listed."""
        return [one for reference in self._ones if (one := reference())]

    def count_weights(self) -> None:
        """Notes how many trained weights each group has, which is too slow for every step. A wrapper lists them too."""
        groups, places = self._groups(), defaultdict(list)
        for at, (_, group) in enumerate(groups):
            for tensor in group["params"]:
                places[tensor].append(at)
        self._group_count, self._weights = len(groups), Counter[tuple[int, ...]]()
        for tensor, among in places.items():
            if tensor.requires_grad:
                self._weights[tuple(among)] += tensor.numel()

    def report(self) -> tuple[bool, float, float | None, float]:
        return self.orthogonal, self.stride(), self.momentum(), self.peak_stride()

    def momentum(self) -> float | None:
        """The least momentum of any parameter group, or None if there is no optimizer."""
        return min((_momentum_of(group) for _, group in self._groups()), default=None)

    def stride(self) -> float:
        """How far a step moves the median weight when all gradients agree; 0 if `lr` does not say, as with SGD."""
        return self._median_stride(lambda group: group.get("lr"))

    def peak_stride(self) -> float:
        """The stride at the top of the schedule. It is 0 without one of torch's schedulers, which record that peak."""
        return self._median_stride(lambda group: group.get("max_lr", group.get("initial_lr")))

    def excess(self) -> dict[int, float]:
        """By the id of each parameter group, the ratio of its step size to that of the median weight.

        Learning rates stand in for strides that are unknown.
        """
        groups = self._groups()
        if len(groups) < 2:
            return {}
        rates = [group.get("max_lr", group.get("initial_lr", group.get("lr"))) for _, group in groups]
        strides = [_stride_of(one, group, rate) for (one, group), rate in zip(groups, rates, strict=True)]
        if not self._median(strides):
            strides = list(map(_number, rates))
        median = self._median(strides) or math.inf
        return {id(group): stride / median for (_, group), stride in zip(groups, strides, strict=True)}

    def _groups(self) -> list[tuple[Optimizer, dict[str, Any]]]:
        return [(one, group) for one in self.optimizers() for group in one.param_groups]

    def _median_stride(self, rate_of: Callable[[Mapping[str, Any]], object]) -> float:
        return self._median([_stride_of(one, group, rate_of(group)) for one, group in self._groups()])

    def _median(self, strides: list[float]) -> float:
        if len(strides) != self._group_count:
            self.count_weights()
        sizes = sorted((max(strides[at] for at in among), size) for among, size in self._weights.items())
        left = sum(size for _, size in sizes) / 2
        for stride, size in sizes:
            left -= size
            if left <= 0:
                return stride
        return 0.0


def _search(tensors: Sequence[Tensor]) -> list[Optimizer]:
    own = set(tensors)
    found = (one for one in gc.get_referrers(*_classes_from(Optimizer)) if issubclass(type(one), Optimizer))
    real = (one for one in found if "param_groups" in vars(one) and not isinstance(one, StandIn))
    return [one for one in real if not own.isdisjoint(tensors_of(one))]


def _classes_from(base: type[object]) -> list[type]:
    return [base, *(found for kind in base.__subclasses__() for found in _classes_from(kind))]


def _momentum_of(group: Mapping[str, Any]) -> float:
    betas = group.get("betas")
    momentum = betas[0] if isinstance(betas, Sequence) and betas else group.get(momentum_key(group))
    if isinstance(momentum, Tensor) and momentum.is_cpu:
        momentum = float(momentum)
    # A schedule-free optimizer has betas, but its weights follow each gradient at once.
    return momentum if isinstance(momentum, float) and 0 < momentum < 1 and "train_mode" not in group else 0.0


def _number(rate: object) -> float:
    """Returns 0 for a learning rate on a device, because reading that would wait for it."""
    return float(rate) if isinstance(rate, float) or (isinstance(rate, Tensor) and rate.is_cpu) else 0.0


def _stride_of(optimizer: Optimizer, group: Mapping[str, Any], of_group: object) -> float:
    if "d" in group:  # D-Adaptation's `lr` is only a factor
        return 0.0
    is_normalised = group.get("adjust_lr_fn") == "match_rms_adamw" or normalises(optimizer, group)
    side = 0
    if not is_normalised and orthogonalises(optimizer, group):
        side = max([1, *(side for tensor in group["params"] for side in tensor.shape)])
    return light.stride(_number(of_group), is_normalised, side)
