"""A script's loop as it runs without a syncer."""

from __future__ import annotations

import math
import sys
from collections.abc import Generator, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeVar

from diloco._loop.leaving import has_left_by_break
from diloco._loop.taken_over import TakenOver, taken_over

_T = TypeVar("_T")
LACKS_START = (
    "the optimizer has loaded the state of earlier steps, and the loop begins at 0. To resume, give it the step or "
    "epoch that comes next, as in `optimizer.steps(STEPS, start=step)`. To begin again, give it start=0"
)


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
    """Makes all iterations of a loop itself. An iteration is one run of the innermost loop's body.

    Attributes:
        position: The number of the present iteration.
        iterations: How many this process has begun.
        is_idle: Whether training is over, so that the optimizer's steps in a last iteration must do nothing.
        divided: The iterators that the script has got from divide().
        lacks_start: Whether the script seems to resume, and has not said from where.
        counts_steps: Whether take_tokens() counts the numbers of steps().
    """

    counts_steps = False

    def __init__(self) -> None:
        self.position = self.iterations = self._length = 0  # The last is that of an epoch of epochs().
        self._highest = self._before = -1  # of all positions, and of those before the present iteration
        self._last: float = math.inf
        self.is_idle = self.lacks_start = self._is_told_to_stop = False
        self._taken: TakenOver | None = None
        self.divided: list[Any] = []

    def steps(self, count: int, start: int) -> Generator[int]:
        self._last, self._highest = count - 1, start - 1
        for step in range(start, count):
            self._begin_iteration(step, step)
            yield step
            if self._is_told_to_stop:
                return

    def batches(self, loader: Any, count: int, start: int) -> Generator[tuple[int, Any]]:
        yield from zip(self.steps(count, start), endless(loader), strict=False)

    def batches_of_epochs(self, loader: Any, count: int, start: int) -> Generator[tuple[int, Any]]:
        yield from self.batches(loader, count * len(loader), start)

    def epochs(self, count: int, loader: Any, start: int) -> Generator[int]:
        self._length = len(loader)
        self._last, self._highest = count * self._length - 1, start * self._length - 1

        def of_epoch(plain: Iterator[Any]) -> Iterator[Any]:
            for batch in plain:
                self._begin_iteration(self._highest + 1, self._highest + 1)
                yield batch
                if self._is_told_to_stop:
                    return

        with taken_over(loader, of_epoch, lambda: self.position) as self._taken:
            for epoch in range(start, count):
                self._taken.begin_epoch()
                self._highest = epoch * self._length - 1  # The script may have left the last epoch early.
                yield epoch
                if self._is_told_to_stop:
                    return

    def to_its_end(self, iterations: Iterator[_T]) -> Generator[_T]:
        try:
            yield from iterations
        finally:
            self._last = self.position = self._highest + 1

    def enumerate(self, batches: Iterable[_T], start: int) -> Iterator[tuple[int, _T]]:
        before = self.iterations
        for own, batch in enumerate(batches):
            is_of_loop = self._length and self.iterations > before
            yield start + (self.position % self._length if is_of_loop else own), batch
            before = self.iterations

    @property
    def epoch_samples(self) -> int:
        if self._taken is None:
            raise RuntimeError("epoch_samples: expected a loop over the optimizer's epochs() around it")
        return round(self._taken.samples)

    def every(self, steps: int) -> bool:
        return self.position % steps == 0

    def pause(self, every: int | None) -> Generator[None]:
        if self._pauses() and (every is None or self._passed(every) or self.position == self._last or self.is_idle):
            with self._for_a_pause(every):
                try:
                    yield
                except GeneratorExit:
                    self._is_told_to_stop |= has_left_by_break()
                    raise

    def before_step(self) -> None:
        """Runs before each inner step of a learner."""

    def after_step(self) -> None:
        """Runs once a learner has counted a step."""

    def take_tokens(self) -> int:
        """Returns the tokens since the last step of the optimizer, for a script that does not count them."""
        return 1

    def _begin_iteration(self, position: int, front: int) -> None:
        self.position, self._before, self._highest = position, self._highest, front
        self.iterations += 1

    def _passed(self, steps: int) -> int:
        """Returns how many multiples of `steps` the run has reached since this learner's previous iteration."""
        return max(0, self._highest // steps - self._before // steps)

    def _pauses(self) -> bool:
        return True

    def _for_a_pause(self, every: int | None) -> AbstractContextManager[None]:
        return nullcontext()
