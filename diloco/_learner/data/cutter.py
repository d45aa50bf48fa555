"""Divides a sequence of samples into batches, so that all ranks have the same number of them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Generic, TypeAlias, TypeVar

_T = TypeVar("_T")
Position: TypeAlias = tuple[int, int]  # the epoch, and how many samples of the share the ranks have taken in it


@dataclass(frozen=True)
class Cut(Generic[_T]):
    samples: list[_T]  # of this rank
    after: Position
    taken: int  # in this epoch, also at its end


@dataclass(frozen=True)
class Cutter:
    """Cuts a share into steps, and each step into one batch per rank."""

    batch_size: int
    rank: int
    ranks: int
    drop_last: bool

    @property
    def step(self) -> int:
        return self.batch_size * self.ranks

    def used(self, samples: int) -> int:
        return samples - samples % self.step if self.drop_last else samples

    def batches(self, samples: int) -> int:
        return -(-self.used(samples) // self.step)

    def cut(self, samples: Iterable[_T], start: Position) -> Iterator[Cut[_T]]:
        source, (epoch, position) = iter(samples), start

        def take() -> list[_T]:
            taken = list(islice(source, self.step))
            return taken[: self.used(len(taken))]

        now = take()
        while now:
            following = take()
            lacking = self.ranks - len(following)
            if following and lacking > 0 and self.batch_size > 1:  # a rank without a last batch would block the others
                now, following = now[:-lacking], now[-lacking:] + following
            position += len(now)
            own = now[self.rank :: self.ranks] or [now[self.rank % len(now)]]
            yield Cut(own, (epoch, position) if following else (epoch + 1, 0), position)
            now = following

    def no_batch(self, samples: int) -> ValueError:
        return ValueError(
            f"this share has {samples} samples; expected at least {self.step if self.drop_last else 1} for one step. "
            "Use fewer shares, or smaller batches with drop_last"
        )
