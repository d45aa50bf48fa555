"""Finds the DataLoader in a script's wrapper, such as a prefetcher, and passes a run's batches through the wrapper."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from diloco._base.errors import refused

_MOST_WRAPPERS = 4
_INSTEAD = "Give the DataLoader itself, or give optimizer.divide() a function that makes an iterator of the batches"


class Wrapped:
    """The wrapper gets one batch at a time, so it never holds one that the run takes for trained.

    Attributes:
        inner: The DataLoader, which may be all that the script has.
    """

    def __init__(self, loader: Any) -> None:
        if len(found := _ways_in(loader, _MOST_WRAPPERS)) != 1:
            raise TypeError(
                f"expected a DataLoader, or a wrapper with one among its attributes, got a {type(loader).__name__} "
                f"with {len(found)}. {_INSTEAD}"
            )
        *self._wrappers, self.inner = found[0]
        self._plain = plain_iterator(loader)
        # Both may divide the samples among the ranks themselves.
        is_dispatched = any(type(one).__name__ == "DataLoaderDispatcher" for one in self._wrappers)
        if self._wrappers and (is_dispatched or isinstance(self.inner.dataset, IterableDataset)):
            raise ValueError(
                f"expected a {type(loader).__name__} in which each rank reads a map-style dataset, got one with a "
                "stream or with dispatch_batches. Give the DataLoader itself"
            )

    def passed(self, batch: Any, epoch: int, *, is_last: bool = False) -> Iterator[Any]:
        """Yields what the wrapper makes of a batch of the DataLoader. `is_last` says that it ends its epoch."""
        if not self._wrappers:
            yield batch
            return
        for one in self._wrappers:
            if hasattr(one, "set_epoch"):
                one.set_epoch(epoch)
        unread = [[batch]]

        def once(_: object) -> Iterator[Any]:
            return iter(unread.pop()) if unread else self._refuse("begins it again")

        with with_methods(self.inner, {"__iter__": once, "__len__": lambda _: 1}):
            made = list(islice(self._plain(), 2))
        if unread or len(made) != 1:
            self._refuse("does not begin it anew" if unread else "gives more" if made else "gives fewer")
        # accelerate asks its loader whether to end an accumulation early.
        asked = [one for one in self._wrappers if hasattr(one, "end_of_dataloader")]
        for one in asked:
            one.begin()
            one.end_of_dataloader = is_last
        yield made[0]
        for one in asked:
            one.end()

    def _refuse(self, fault: str) -> Any:
        name = type(self._wrappers[0]).__name__
        text = f"expected a loop over the {name} to give one batch for each of its DataLoader, and it {fault}"
        raise refused("refused-data", f"{text}. {_INSTEAD}")


def _ways_in(loader: Any, depth: int) -> list[list[Any]]:
    """Returns each DataLoader within an object, after the wrappers around it."""
    if issubclass(type(loader), DataLoader):  # accelerate's wrapper passes for one in isinstance().
        return [[loader]]
    parts = getattr(loader, "__dict__", {}).values() if depth and hasattr(type(loader), "__iter__") else ()
    return list({id(way[-1]): [loader, *way] for part in parts for way in _ways_in(part, depth - 1)}.values())


def plain_iterator(loader: Any) -> Callable[[], Iterator[Any]]:
    """Returns a function that loops over the loader as its present class does. It starts workers only once read."""
    iterate = type(loader).__iter__

    def batches() -> Iterator[Any]:
        iterator = iterate(loader)  # It may be the loader, so `for` would call the changed __iter__().
        with suppress(StopIteration):
            while True:
                yield next(iterator)

    return batches


@contextmanager
def with_methods(one: object, methods: Mapping[str, Callable[..., Any]]) -> Iterator[None]:
    """Changes an object's class within the block, even if that class has a `__class__` of its own."""
    kind, set_class = type(one), vars(object)["__class__"].__set__
    set_class(one, type(kind.__name__, (kind,), dict(methods)))
    try:
        yield
    finally:
        set_class(one, kind)
