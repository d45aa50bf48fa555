"""Lets `for batch in loader` give the batches of a run, without a change to that line."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch


class TakenOver:
    """Gives the first whole loop with gradients in each epoch to `of_epoch`. Any other loop reads the loader itself.

    Attributes:
        is_read: Whether that loop has come to its end.
    """

    def __init__(self, of_epoch: Callable[[Iterator[Any]], Iterator[Any]]) -> None:
        self._of_epoch, self.is_read, self.count = of_epoch, False, 0

    def begin_epoch(self) -> None:
        self.is_read, self.count = False, 0

    def batches(self, plain: Iterator[Any]) -> Iterator[Any]:
        return plain if self.is_read or not torch.is_grad_enabled() else self._counted(plain)

    def _counted(self, plain: Iterator[Any]) -> Iterator[Any]:
        for batch in self._of_epoch(plain):
            self.count += 1
            yield batch
        self.is_read = True


@contextmanager
def taken_over(loader: Any, of_epoch: Callable[[Iterator[Any]], Iterator[Any]]) -> Iterator[TakenOver]:
    """Changes the loader's class within the block.

    After an epoch its length is the number of batches that it has given, so that `total / len(loader)` is a true mean.
    """
    kind, taken = type(loader), TakenOver(of_epoch)

    def plain() -> Iterator[Any]:  # It starts workers only once it is read.
        yield from kind.__iter__(loader)

    methods = {
        "__iter__": lambda _: taken.batches(plain()),
        "__len__": lambda _: (taken.is_read and taken.count) or kind.__len__(loader),
    }
    loader.__class__ = type(kind.__name__, (kind,), methods)
    try:
        yield taken
    finally:
        loader.__class__ = kind
