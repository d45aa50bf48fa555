"""Several wrapped optimizers, such as the two of a GAN, as one learner."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from torch import nn

from diloco._model.parameters import Named, cleanly_named, named_tensors

_MOST_WAITING = 16  # steps that the learner has not counted, after which the optimizer that used to follow has stopped


class Turns:
    """Finds the optimizer that steps last in an iteration, after which the learner may adopt new weights.

    At an earlier moment, the backward pass for another optimizer may still need the weights of its forward pass.

    Attributes:
        have_stepped: The optimizers that have made any step.
    """

    def __init__(self, count: int) -> None:
        self.have_stepped: set[Hashable] = set()
        self._count, self._waiting = count, 0
        self._iteration: Hashable = None
        self._order: list[Hashable] = []  # of the steps in this iteration
        self._followed: set[Hashable] = set()  # Another optimizer has stepped after these in some iteration.
        self._is_first = True

    def is_last(self, optimizer: Hashable, iteration: Hashable) -> bool:
        """Notes an optimizer's step, and returns whether the learner's step ends with it."""
        if self._order and (iteration != self._iteration or optimizer in self._order):
            self._order, self._is_first = [], False
        self._followed.update(self._order)
        self._order.append(optimizer)
        self.have_stepped.add(optimizer)
        self._iteration, self._waiting = iteration, self._waiting + 1
        if self._waiting > _MOST_WAITING or self._followed == self.have_stepped:
            self._followed.discard(optimizer)
        if optimizer in self._followed or (self._is_first and len(self._order) < self._count):
            return False
        self._waiting = 0
        return True


def model_of_all(models: Sequence[Named]) -> Named:
    """Returns the model that has the parameters of all, or else a list of them, whose names begin with their index."""
    tensors = [{tensor for _, tensor in named_tensors(model)} for model in models]
    for model, own in zip(models, tensors, strict=True):
        if all(others <= own for others in tensors):
            return model
    distinct = list({id(model): model for model in models}.values())
    if len(modules := [model for model in distinct if isinstance(model, nn.Module)]) == len(distinct):
        return nn.ModuleList(map(_without_replication, modules))
    named = (cleanly_named(named_tensors(model)) for model in distinct)
    return [(f"{at}.{name}", tensor) for at, pairs in enumerate(named) for name, tensor in pairs]


def _without_replication(model: nn.Module) -> nn.Module:
    """Leaves out DDP's wrapper, whose prefix would otherwise be in the middle of the names."""
    inner = getattr(model, "_orig_mod", model)
    return inner.module if isinstance(inner, nn.parallel.DistributedDataParallel | nn.DataParallel) else model
