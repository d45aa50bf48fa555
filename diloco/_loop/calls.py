"""The methods of DiLoCoOptimizer with which a script writes its loop."""

from __future__ import annotations

import operator
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Generic, TypeVar

from torch.utils.data import IterableDataset

from diloco._base.errors import log_warning
from diloco._loop.alone import LACKS_START, Loop
from diloco._loop.check import check_script
from diloco._loop.divided import Divided
from diloco._loop.kept import Kept, holders_of, objects_in
from diloco._loop.wrapped import Wrapped

_T = TypeVar("_T")
_DATA_OPTIONS = ("name", "identity", "ranks")


class LoopCalls(ABC):
    """The script's numbers in these calls are the work of all learners together."""

    _loop: Loop | None = None
    _divided: tuple[Divided, ...] = ()

    @abstractmethod
    def _make_loop(self, keep: Kept, options: dict[str, Any], variables: list[object]) -> Loop: ...

    @abstractmethod
    def _divides_loop(self) -> bool:
        """Returns whether the next loop would belong to a run."""

    @abstractmethod
    def _has_resumed(self) -> bool:
        """Returns whether the optimizer has the state of a checkpoint."""

    def steps(self, count: int, *, start: int | None = None, keep: Kept = ()) -> Iterable[int]:
        """Stands in for `range(count)` in the training loop. Each of its numbers goes to one learner of the run.

        The optimizer's schedulers follow the numbers, and the generators of Python, numpy and torch give each learner
        other random values. After a restart the loop continues where the run is, with the optimizer's state. Without a
        launcher or a syncer's address it is `range(count)`.

        The last step waits until all others are merged. One learner of each site, its owner, then runs the code after
        the loop with the final weights. A `break` ends the loop of all learners.

        Args:
            count: The steps that the script would make alone.
            start: The step at which a new run begins, if the script has loaded a checkpoint.
            keep: Further objects that a restart must not lose, such as a moving average of the model. Give one or
                a list. Each needs `state_dict()` and `load_state_dict()`, or is a dictionary, whose values are kept.
        """
        count = _whole("count", count)
        return self._looping(lambda loop, first: loop.steps(count, first), start, keep, {})

    def epochs(
        self, count: int, loader: Iterable[Any], *, start: int | None = None, keep: Kept = (), **options: Any
    ) -> Iterable[int]:
        """Stands in for `range(count)` around `for batch in loader`. All learners together make `count` epochs.

        Within this loop the loader gives this learner's part of the epoch, so every sample is trained once in each.
        After an epoch, `len(loader)` is the number of batches that it has given. Everything else is as for `steps()`.

        Args:
            count: The epochs that the script would make alone.
            loader: The script's DataLoader over a map-style dataset, or a wrapper around it, such as a prefetcher or
                a prepared loader of accelerate. All learners need the same samples in it.
            start: The epoch at which a new run begins, if the script has loaded a checkpoint.
            keep: As for `steps()`.
            **options: `name`, `identity` and `ranks`, as for `diloco.data.ShareLoader`.
        """
        count = _whole("count", count)
        _check(loader, options, has_epochs=True)
        return self._looping(lambda loop, first: loop.epochs(count, loader, first), start, keep, options, True)

    def batches(
        self,
        loader: Iterable[Any],
        *,
        steps: int | None = None,
        epochs: int | None = None,
        start: int | None = None,
        keep: Kept = (),
        **options: Any,
    ) -> Iterable[tuple[int, Any]]:
        """Stands in for `enumerate(loader)`, and yields the run's step with each of this learner's batches.

        It begins the loader again as often as needed, and every sample is trained once in each epoch. Everything else
        is as for `steps()`.

        Args:
            loader: As for `epochs()`. A plain DataLoader may also read a stream if you give `steps`.
            steps: The batches that the script would train on alone.
            epochs: The same as a number of epochs. Give one of the two.
            start: As for `steps()`.
            keep: As for `steps()`.
            **options: `name`, `identity` and `ranks`, as for `diloco.data.ShareLoader`.
        """
        if (steps is None) == (epochs is None):
            raise TypeError("batches: expected either steps= or epochs=, for the length of the whole training")
        count = _whole("epochs", epochs) if steps is None else _whole("steps", steps)
        _check(loader, options, has_epochs=steps is None)
        if steps is None:
            return self._looping(lambda loop, first: loop.batches_of_epochs(loader, count, first), start, keep, options)
        return self._looping(lambda loop, first: loop.batches(loader, count, first), start, keep, options)

    def divide(self, source: Callable[[], Iterable[_T]] | Iterable[_T], **options: Any) -> Iterator[_T]:
        """Returns an iterator of this learner's batches, for a loop over `steps()` that calls `next()` itself.

        Call it before the loop, and draw each batch in the iteration that trains on it. Every batch goes to one
        learner, a restart continues where the run is, and a source that ends begins again.

        Args:
            source: A loader as for `batches()`, or a function that makes a new iterator of this rank's batches, as in
                `lambda: generator(rank, world_size)`. That must give the same batches in all learners, each of which
                reads all of them and keeps its own.
            **options: `name`, `identity` and `ranks`, as for `diloco.data.ShareLoader`.
        """
        if self._loop is not None and type(self._loop) is not Loop:
            raise RuntimeError("divide(): expected the call before the loop, and the loop has begun")
        _check(None, options, has_epochs=False)
        divided = Divided(source, {"name": f"divided {len(self._divided)}"} | options)
        self._divided += (divided,)
        return divided

    def enumerate(self, loader: Iterable[_T], start: int = 0) -> Iterable[tuple[int, _T]]:
        """Stands in for `enumerate(loader)` under `epochs()`, and gives each batch its index in the whole epoch."""
        return self._running("enumerate()").enumerate(loader, start)

    @property
    def epoch_samples(self) -> int:
        """Stands in for `len(loader.dataset)` as the divisor of a sum over an epoch, of which a learner has a part."""
        return self._running("epoch_samples").epoch_samples

    @property
    def position(self) -> int:
        """The number of the present iteration, from 0. Under `epochs()` it counts the batches of all epochs.

        After the loop it is the number of steps that the run has made.
        """
        return self._running("position").position

    def every(self, steps: int) -> bool:
        """Returns `position % steps == 0`. Under a token budget, which may skip numbers, passing such a step counts."""
        return self._running("every()").every(_whole("steps", steps))

    def pause(self, every: int | None = None, *, only_if: bool = True) -> Iterable[None]:
        """Runs a block that evaluates or saves, once at each site and with the global weights in the model.

        Write `for _ in optimizer.pause(every=500):` in place of `if step % 500 == 0:`. All ranks of the site's owner
        run the block, and the other learners train on. They adopt the learning rates that it sets. A `break` in it ends
        the training after this iteration.

        Args:
            every: Runs the block only when the run has reached a multiple of this, and in the last iteration. By
                default it runs at each call.
            only_if: A further condition, such as `rank == 0`.
        """
        loop, steps = self._running("pause()"), None if every is None else _whole("every", every)
        return _Pause(lambda: loop.pause(steps) if only_if else iter(()))

    def _looping(
        self,
        iterations: Callable[[Loop, int], Iterator[_T]],
        start: int | None,
        keep: Kept,
        options: dict[str, Any],
        has_epochs: bool = False,
    ) -> Iterable[_T]:
        first, caller = _whole("start", start or 0, 0), sys._getframe(2)
        holders_of(keep)  # It raises if one cannot be kept.
        if self._divides_loop():
            check_script(caller, objects_in(keep), has_epochs=has_epochs)
        variables = [*caller.f_globals.values(), *caller.f_locals.values()]

        def begin() -> Iterator[_T]:
            if self._loop is not None and type(self._loop) is not Loop:
                raise RuntimeError(
                    "expected one loop for the whole training, and this optimizer has had one. For several epochs, "
                    "write `for epoch in optimizer.epochs(count, loader):` around `for batch in loader:`"
                )
            lacks_start = start is None and self._loop is None and self._has_resumed()
            self._loop = self._make_loop(keep, options, variables[:])
            variables.clear()
            self._loop.lacks_start, self._loop.divided = lacks_start, [*self._divided]
            for one in self._divided:
                one.may_read = True
            if lacks_start and type(self._loop) is Loop:
                log_warning("state-not-restored", LACKS_START)
            return self._loop.to_its_end(iterations(self._loop, first))

        return _Iterations(begin)

    def _running(self, what: str) -> Loop:
        if self._loop is None:
            raise RuntimeError(f"{what}: expected a loop over the optimizer's steps(), epochs() or batches() around it")
        return self._loop


class _Iterations(Generic[_T]):
    """Only the `for` statement holds the iterator, so that leaving the loop closes it even inside a progress bar."""

    def __init__(self, begin: Callable[[], Iterator[_T]]) -> None:
        self._begin = begin

    def __iter__(self) -> Iterator[_T]:
        return self._begin()


class _Pause(_Iterations[None]):
    def __bool__(self) -> bool:
        raise TypeError("expected pause() in a loop, as in `for _ in optimizer.pause(every=500):`, and not in an `if`")


def _whole(name: str, value: Any, least: int = 1) -> int:
    if (number := operator.index(value)) < least:
        raise ValueError(f"{name}: expected a whole number of at least {least}, got {value!r}")
    return number


def _check(loader: Any, options: dict[str, Any], *, has_epochs: bool) -> None:
    """Raises also without a run, so that a trial on one machine shows what the launch would refuse."""
    if unknown := options.keys() - set(_DATA_OPTIONS):
        raise TypeError(f"got an unexpected argument '{min(unknown)}'; the options are {', '.join(_DATA_OPTIONS)}")
    if loader is not None and isinstance(Wrapped(loader).inner.dataset, IterableDataset) and has_epochs:
        raise ValueError("the run cannot foresee the end of a stream; expected optimizer.batches(loader, steps=N)")
