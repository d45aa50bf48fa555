"""A script's loop as it runs without a syncer."""

from __future__ import annotations

import dis
import inspect
import math
import sys
from collections.abc import Generator, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeVar

from diloco._loop.taken_over import taken_over

_T = TypeVar("_T")


def has_left_by_break() -> bool:
    """Returns whether `break` or `return` is closing the calling generator, and not an exception.

    Python tells a generator nothing of that. The frame with the loop is then at the instruction that drops an iterator.
    """
    frame = sys._getframe(1)
    while frame.f_back and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    return dis.opname[frame.f_code.co_code[frame.f_lasti]] in ("POP_TOP", "POP_ITER")


def endless(loader: Any) -> Iterator[Any]:
    """Yields the batches of one epoch after another."""
    for epoch in range(sys.maxsize):
        if hasattr(sampler := getattr(loader, "sampler", None), "set_epoch"):
            sampler.set_epoch(epoch)  # type: ignore[union-attr]
        is_empty = True
        for batch in loader:
            is_empty = False
            yield batch
        if is_empty and (epoch or hasattr(loader, "sampler")):  # A restart may find nothing left of its first epoch.
            raise ValueError("expected batches in every epoch of the loader, and it has given none")


class Loop:
    """Makes all passes of a loop itself. A pass is one run of the innermost loop's body.

    Attributes:
        position: The number of the present pass.
        is_idle: Whether training is over, so that the optimizer's steps in the last pass must do nothing.
    """

    def __init__(self) -> None:
        self.position, self.is_idle = 0, False
        self._highest = self._before = -1  # of all positions, and of those before the present pass
        self._last: float = math.inf
        self._is_told_to_stop = False

    def steps(self, count: int, start: int) -> Generator[int]:
        self._last, self._highest = count - 1, start - 1
        for step in range(start, count):
            self._begin_pass(step)
            yield step
            if self._is_told_to_stop:
                return

    def batches(self, loader: Any, count: int) -> Generator[tuple[int, Any]]:
        yield from zip(self.steps(count, 0), endless(loader), strict=False)

    def epochs(self, count: int, loader: Any, start: int) -> Generator[int]:
        self._last, self._highest = count * len(loader) - 1, start * len(loader) - 1

        def of_epoch(plain: Iterator[Any]) -> Iterator[Any]:
            for batch in plain:
                self._begin_pass(self._highest + 1)
                yield batch
                if self._is_told_to_stop:
                    return

        with taken_over(loader, of_epoch) as taken:
            for epoch in range(start, count):
                taken.begin_epoch()
                yield epoch
                if self._is_told_to_stop:
                    return

    def batches_of_epochs(self, loader: Any, count: int) -> Generator[tuple[int, Any]]:
        yield from self.batches(loader, count * len(loader))

    def to_its_end(self, passes: Iterator[_T]) -> Generator[_T]:
        try:
            yield from passes
        finally:
            self._last = self.position = self._highest + 1

    def every(self, steps: int) -> bool:
        return self._before // steps < self._highest // steps

    def pause(self, every: int | None) -> Generator[None]:
        if self._pauses() and (every is None or self.every(every) or self.position == self._last):
            with self._for_a_pause():
                try:
                    yield
                except GeneratorExit:
                    self._is_told_to_stop |= has_left_by_break()
                    raise

    def take_tokens(self) -> int:
        """Returns the tokens since the last step of the optimizer, for a script that does not count them."""
        return 1

    def _begin_pass(self, position: int) -> None:
        self.position, self._before, self._highest = position, self._highest, max(self._highest, position)

    def _pauses(self) -> bool:
        return True

    def _for_a_pause(self) -> AbstractContextManager[None]:
        return nullcontext()
