"""Lets `for batch in loader` give the batches of a run, without a change to that line."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from diloco._loop.wrapped import Wrapped, plain_iterator, with_methods

_OfEpoch = Callable[[Iterator[Any]], Iterator[Any]]


class TakenOver:
    """Gives the first whole loop with gradients in each epoch to `of_epoch`. Any other loop reads the loader itself.

    Attributes:
        is_read: Whether that loop has come to its end.
        samples: The part of `len(loader.dataset)` that it has given.
    """

    def __init__(self, loader: Any, of_epoch: _OfEpoch, position: Callable[[], int]) -> None:
        self._of_epoch, self._position, self._length = of_epoch, position, len(loader)
        cut = loader.batch_sampler
        has_rest = type(cut).__name__ == "BatchSampler" and not cut.drop_last
        self._short = has_rest and -len(cut.sampler) % cut.batch_size / cut.batch_size  # what the last batch lacks
        self._samples_per_batch = len(loader.dataset) / max(1e-9, self._length - self._short)
        self.begin_epoch()

    def begin_epoch(self) -> None:
        self.is_read, self.count, self.samples = False, 0, 0.0

    def batches(self, plain: Iterator[Any]) -> Iterator[Any]:
        return plain if self.is_read or not torch.is_grad_enabled() else self._counted(plain)

    def _counted(self, plain: Iterator[Any]) -> Iterator[Any]:
        for batch in self._of_epoch(plain):
            self.count += 1
            self.samples += self._samples_per_batch * (1 - self._short * ((self._position() + 1) % self._length == 0))
            yield batch
        self.is_read = True


@contextmanager
def taken_over(loader: Any, of_epoch: _OfEpoch, position: Callable[[], int]) -> Iterator[TakenOver]:
    """Changes the loader's class within the block.

    After an epoch its length is the number of batches that it has given, so that `total / len(loader)` is a true mean.
    """
    kind, plain, taken = type(loader), plain_iterator(loader), TakenOver(Wrapped(loader).inner, of_epoch, position)
    methods = {
        "__iter__": lambda _: taken.batches(plain()),
        "__len__": lambda _: (taken.is_read and taken.count) or kind.__len__(loader),
    }
    with with_methods(loader, methods):
        yield taken
