"""The methods of DiLoCoOptimizer with which a script writes its loop."""

from __future__ import annotations

import operator
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Generic, TypeAlias, TypeVar

from torch.utils.data import DataLoader, IterableDataset

from diloco._loop.alone import Loop
from diloco._model.state.state import Stateful

_T = TypeVar("_T")
Kept: TypeAlias = Stateful | dict[Any, Any] | Sequence[Stateful | dict[Any, Any]]
_DATA_OPTIONS = ("name", "identity", "ranks")


class LoopCalls(ABC):
    """The script's numbers in these calls are the work of all learners together."""

    _loop: Loop | None = None

    @abstractmethod
    def _make_loop(self, keep: dict[str, Stateful], options: dict[str, Any], variables: list[object]) -> Loop: ...

    def steps(self, count: int, *, start: int = 0, keep: Kept = ()) -> Iterable[int]:
        """Stands in for `range(count)` in the training loop. All learners together make `count` steps.

        The loop's variable is the run's position, so it jumps over the steps of the other learners. The optimizer's
        schedulers follow it, and the generators of Python, numpy and torch give each learner other numbers. After a
        restart the loop continues where the run is, with the optimizer's state. Without a launcher or a syncer's
        address it is `range(count)`.

        Only the first learner of each site runs the code after the loop, with the final weights. Before that it makes
        a last pass with those weights and the number `count - 1`, in which `step()` changes nothing. A `break` in that
        learner ends the loop of all. An optimizer has one loop.

        Args:
            count: The steps that the script would make alone.
            start: The step of a checkpoint that the script has loaded, at which a new run begins.
            keep: Further objects that a restart must not lose, such as a moving average of the model. Give one or
                a list. Each needs `state_dict()` and `load_state_dict()`, or is a dictionary, whose values are kept.
        """
        count, start = _whole("count", count), _whole("start", start, 0)
        return self._looping(lambda loop: loop.steps(count, start), keep, {})

    def epochs(
        self, count: int, loader: DataLoader[Any], *, start: int = 0, keep: Kept = (), **options: Any
    ) -> Iterable[int]:
        """Stands in for `range(count)` around `for batch in loader`. All learners together make `count` epochs.

        Within this loop the loader gives this learner's part of the epoch, so every sample is trained once in each.
        After an epoch, `len(loader)` is the number of batches that it has given. Everything else is as for
        `steps()`, and the last pass is the last batch of the last epoch.

        Args:
            count: The epochs that the script would make alone.
            loader: The script's DataLoader over a map-style dataset. All learners need the same samples in it.
            start: The epoch of a checkpoint that the script has loaded, at which a new run begins.
            keep: As for `steps()`.
            **options: `name`, `identity` and `ranks`, as for `diloco.data.ShareLoader`.
        """
        count, start = _whole("count", count), _whole("start", start, 0)
        _check(loader, options, has_epochs=True)
        return self._looping(lambda loop: loop.epochs(count, loader, start), keep, options)

    def batches(
        self,
        loader: DataLoader[Any],
        *,
        steps: int | None = None,
        epochs: int | None = None,
        keep: Kept = (),
        **options: Any,
    ) -> Iterable[tuple[int, Any]]:
        """Stands in for `enumerate(loader)`, and yields the run's step with each of this learner's batches.

        It begins the loader again as often as needed, and every sample is trained once in each epoch. Everything else
        is as for `steps()`.

        Args:
            loader: The script's DataLoader. It may read a stream if you give `steps`.
            steps: The batches that the script would train on alone.
            epochs: The same as a number of epochs. Give one of the two.
            keep: As for `steps()`.
            **options: `name`, `identity` and `ranks`, as for `diloco.data.ShareLoader`.
        """
        if (steps is None) == (epochs is None):
            raise TypeError("batches: expected either steps= or epochs=, for the length of the whole training")
        count = _whole("epochs", epochs) if steps is None else _whole("steps", steps)
        _check(loader, options, has_epochs=steps is None)
        if steps is None:
            return self._looping(lambda loop: loop.batches_of_epochs(loader, count), keep, options)
        return self._looping(lambda loop: loop.batches(loader, count), keep, options)

    @property
    def position(self) -> int:
        """The run's step in the present pass, from 0. Under `epochs()` it counts the batches of all epochs.

        After the loop it is the number of steps that the run has made.
        """
        return self._running("position").position

    def every(self, steps: int) -> bool:
        """Stands in for `step % steps == 0`. It is true in each pass that has reached or jumped over such a step."""
        return self._running("every()").every(_whole("steps", steps))

    def pause(self, every: int | None = None, *, only_if: bool = True) -> Iterable[None]:
        """Runs a block that evaluates or saves, once at each site and with the global weights in the model.

        Write `for _ in optimizer.pause(every=500):` in place of `if step % 500 == 0:`. All ranks of the site's first
        learner run the block, and the other learners train on. A `break` in it ends the training after this pass.

        Args:
            every: Runs the block only when `every()` is true, and in the last pass. By default it runs at each call.
            only_if: A further condition, such as `rank == 0`.
        """
        loop, steps = self._running("pause()"), None if every is None else _whole("every", every)
        return _Pause(lambda: loop.pause(steps) if only_if else iter(()))

    def _looping(self, passes: Callable[[Loop], Iterator[_T]], keep: Kept, options: dict[str, Any]) -> Iterable[_T]:
        named, caller = _named(keep), sys._getframe(2)
        variables = [*caller.f_globals.values(), *caller.f_locals.values()]

        def begin() -> Iterator[_T]:
            if self._loop is not None:
                raise RuntimeError(
                    "expected one loop for the whole training, and this optimizer has had one. For several epochs, "
                    "write `for epoch in optimizer.epochs(count, loader):` around `for batch in loader:`"
                )
            self._loop = self._make_loop(named, options, variables[:])
            variables.clear()
            return self._loop.to_its_end(passes(self._loop))

        return _Passes(begin)

    def _running(self, what: str) -> Loop:
        if self._loop is None:
            raise RuntimeError(f"{what}: expected a loop over the optimizer's steps(), epochs() or batches() around it")
        return self._loop


class _Passes(Generic[_T]):
    """Only the `for` statement holds the iterator, so that leaving the loop closes it even inside a progress bar."""

    def __init__(self, begin: Callable[[], Iterator[_T]]) -> None:
        self._begin = begin

    def __iter__(self) -> Iterator[_T]:
        return self._begin()


class _Pause(_Passes[None]):
    def __bool__(self) -> bool:
        raise TypeError("expected pause() in a loop, as in `for _ in optimizer.pause(every=500):`, and not in an `if`")


def _whole(name: str, value: Any, least: int = 1) -> int:
    if (number := operator.index(value)) < least:
        raise ValueError(f"{name}: expected a whole number of at least {least}, got {value!r}")
    return number


class _KeptDictionary:
    """Keeps the values of a script's dictionary, such as its best loss, and the states of objects among them."""

    def __init__(self, values: dict[Any, Any]) -> None:
        self._values = values

    def state_dict(self) -> dict[Any, Any]:
        return {key: one.state_dict() if hasattr(one, "state_dict") else one for key, one in self._values.items()}

    def load_state_dict(self, state: dict[Any, Any], /) -> None:
        for key, saved in state.items():
            if hasattr(own := self._values.get(key), "load_state_dict"):
                own.load_state_dict(saved)  # type: ignore[union-attr]
            else:
                self._values[key] = saved


def _named(keep: Any) -> dict[str, Stateful]:
    ones = [
        _KeptDictionary(one) if isinstance(one, dict) else one
        for one in (keep if isinstance(keep, list | tuple) else [keep])
    ]
    for one in ones:
        if not (hasattr(one, "state_dict") and hasattr(one, "load_state_dict")):
            raise TypeError(
                f"keep: expected objects with state_dict() and load_state_dict(), got {type(one).__name__}. Put a "
                "plain value into a dictionary, and keep that"
            )
    return {f"kept {at}": one for at, one in enumerate(ones)}


def _check(loader: Any, options: dict[str, Any], *, has_epochs: bool) -> None:
    """Raises also without a run, so that a trial on one machine shows what the launch would refuse."""
    if not isinstance(loader, DataLoader):
        raise TypeError(f"loader: expected a torch DataLoader over the whole dataset, got {type(loader).__name__}")
    if unknown := options.keys() - set(_DATA_OPTIONS):
        raise TypeError(f"got an unexpected argument '{min(unknown)}'; the options are {', '.join(_DATA_OPTIONS)}")
    if has_epochs and isinstance(loader.dataset, IterableDataset):
        raise ValueError("the run cannot foresee the end of a stream; expected optimizer.batches(loader, steps=N)")
