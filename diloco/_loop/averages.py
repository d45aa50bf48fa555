"""Lets a kept moving average of the model advance by the steps of all learners, and not only by this one's."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from diloco._base.around import around_all
from diloco._loop.handle import FrameworkState
from diloco._model.dtensor import local
from diloco._model.state.serialise import tensors_in

_UPDATES = ("update_parameters", "update", "step")  # as in torch, timm and diffusers
_MOST_REPEATS = 10_000
_SAMPLE = 4096  # elements
_LEAST_DECAY = 0.5  # Below it the script has copied the weights, as into its best model.


class MovingAverages(FrameworkState):
    """Repeats each update of an average once for every iteration that other learners have made since the last."""

    belongs_to_weights = True

    def __init__(self, kept: Iterable[Any], model: nn.Module, counts: Callable[[], tuple[int, int] | None]) -> None:
        """`counts` returns the iterations of this process and of the run, or None where an update is not repeated."""
        weights = [one for one in model.parameters() if one.requires_grad]
        self._counts, self._last = counts, dict[int, tuple[int, int]]()  # of each average, at its last update
        self._by_hand: dict[int, list[tuple[Tensor, Tensor]]] = {}
        self._before: list[Tensor] = []
        self.first = 0  # the run's iterations that an average has if none was recovered
        for at, one in enumerate(kept):
            shapes = {tensor.shape for tensor in tensors_in(one.state_dict())} if hasattr(one, "state_dict") else set()
            if not weights or isinstance(one, Optimizer) or any(weight.shape not in shapes for weight in weights):
                continue
            if method := next((name for name in _UPDATES if hasattr(type(one), name)), None):
                around_all(type(one), method, self._repeating(one, at))
            elif isinstance(one, nn.Module) and _shapes(one) == _shapes(model):
                pairs = zip(one.parameters(), model.parameters(), strict=True)
                trained = (pair for pair in pairs if pair[1].requires_grad)
                self._by_hand[at] = sorted(trained, key=lambda pair: -pair[0].numel())

    def capture(self) -> dict[int, int]:
        """Returns how many of the run's iterations each average has had."""
        return {at: of_run for at, (_, of_run) in self._last.items()}

    def restore(self, saved: dict[int, int], /) -> None:
        self._last = {at: (0, of_run) for at, of_run in saved.items()}

    def watch(self) -> None:
        """Notes one tensor of each copy of the model, whose change will show the decay of the script's update."""
        self._before = [_sample(pairs[0][0]) for pairs in self._by_hand.values()]

    def catch_up(self) -> None:
        """Repeats what the script has done to these copies since watch(), if that was a small move to the weights."""
        for (at, pairs), old in zip(self._by_hand.items(), self._before, strict=False):
            if (repeats := self._repeats(at)) > 1:
                own, weight = map(_sample, pairs[0])
                decay = (1 - (own - old) @ (weight - old) / (weight - old).square().sum()).nan_to_num(1).clamp(max=1)
                part = torch.where(decay < _LEAST_DECAY, 0, 1 - decay ** (repeats - 1))
                for mine, theirs in ((local(a.detach()), local(b.detach())) for a, b in pairs):
                    mine.lerp_(theirs.to(mine), part.to(mine))
        self._before = []

    def _repeating(self, average: object, at: int) -> Callable[..., Any]:
        def update(call: Callable[..., Any], one: object, /, *arguments: Any, **options: Any) -> Any:
            for _ in range(self._repeats(at) - 1 if one is average else 0):
                call(one, *arguments, **options)
            return call(one, *arguments, **options)

        return update

    def _repeats(self, at: int) -> int:
        if (now := self._counts()) is None:
            return 1
        own, of_run = self._last.get(at, (0, self.first))
        of_run = min(of_run, now[1] - 1) if not own else of_run  # A stored count may be of work that the run has lost.
        repeats = (now[1] - of_run) // max(1, now[0] - own)
        self._last[at] = now[0], of_run + max(0, repeats) * (now[0] - own)
        return max(1, min(repeats, _MOST_REPEATS))


def _shapes(module: nn.Module) -> list[torch.Size]:
    return [one.shape for one in module.parameters()]


def _sample(tensor: Tensor) -> Tensor:
    return local(tensor.detach()).flatten()[:_SAMPLE].to(torch.float64, copy=True)
