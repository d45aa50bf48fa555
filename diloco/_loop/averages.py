"""Lets a kept moving average of the model advance by the steps of all learners, and not only by this one's."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from diloco._base.around import around_all
from diloco._model.dtensor import local
from diloco._model.state.serialise import tensors_in

_UPDATES = ("update_parameters", "update", "step")  # as in torch, timm and diffusers
_MOST_REPEATS = 10_000
_SAMPLE = 4096  # elements
_LEAST_DECAY = 0.5  # Below it the script has copied the weights, as into its best model.


class MovingAverages:
    """Repeats each update of an average once for every iteration that other learners have made since the last."""

    def __init__(self, kept: Iterable[Any], model: nn.Module, counts: Callable[[], tuple[int, int] | None]) -> None:
        """`counts` returns the iterations of this process and of the run, or None where an update is not repeated."""
        weights = [one for one in model.parameters() if one.requires_grad]
        self._counts, self._last = counts, dict[int, tuple[int, int]]()
        self._by_hand: list[list[tuple[Tensor, Tensor]]] = []
        self.first = 0  # the run's iterations that the averages had when this process began
        for one in kept:
            shapes = {tensor.shape for tensor in tensors_in(one.state_dict())} if hasattr(one, "state_dict") else set()
            if not weights or isinstance(one, Optimizer) or any(weight.shape not in shapes for weight in weights):
                continue
            if method := next((name for name in _UPDATES if hasattr(type(one), name)), None):
                around_all(type(one), method, self._repeating(one))
            elif isinstance(one, nn.Module) and _shapes(one) == _shapes(model):
                pairs = zip(one.parameters(), model.parameters(), strict=True)
                self._by_hand.append([(own, weight) for own, weight in pairs if weight.requires_grad])

    @contextmanager
    def iteration(self, is_plain: Callable[[], bool]) -> Iterator[None]:
        """Repeats what an iteration does to a copy of the model, by the decay that one of its tensors shows.

        `is_plain` says afterwards whether the iteration has had a step, and no pause that might have saved into it.
        """
        samples = [max(pairs, key=lambda pair: pair[0].numel()) for pairs in self._by_hand]
        before = [_sample(own) for own, _ in samples]
        yield
        for pairs, (own, weight), old in zip(self._by_hand, samples, before, strict=True):
            if is_plain() and (repeats := self._repeats(pairs)) > 1:
                gap = _sample(weight) - old
                decay = (1 - (_sample(own) - old) @ gap / (gap @ gap)).nan_to_num(1).clamp(max=1)
                part = torch.where(decay < _LEAST_DECAY, 0, 1 - decay ** (repeats - 1))
                for mine, theirs in ((local(a.detach()), local(b.detach())) for a, b in pairs):
                    mine.lerp_(theirs.to(mine), part.to(mine))

    def _repeating(self, average: object) -> Callable[..., Any]:
        def update(call: Callable[..., Any], one: object, /, *arguments: Any, **options: Any) -> Any:
            for _ in range(self._repeats(average) - 1 if one is average else 0):
                call(one, *arguments, **options)
            return call(one, *arguments, **options)

        return update

    def _repeats(self, average: object) -> int:
        if (now := self._counts()) is None:
            return 1
        own, of_run = self._last.get(id(average), (0, self.first))
        repeats = (now[1] - of_run) // max(1, now[0] - own)
        self._last[id(average)] = now[0], of_run + max(0, repeats) * (now[0] - own)
        return max(1, min(repeats, _MOST_REPEATS))


def _shapes(module: nn.Module) -> list[torch.Size]:
    return [one.shape for one in module.parameters()]


def _sample(tensor: Tensor) -> Tensor:
    return local(tensor.detach()).flatten()[:_SAMPLE].to(torch.float64, copy=True)
