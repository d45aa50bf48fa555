"""The processes that form a learner."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

from diloco._model.island import Island

_T = TypeVar("_T")


class Ranks:
    """Exchanges values among the ranks of an island, which call each method together. A single process works alike."""

    def __init__(self, island: Island | None = None) -> None:
        self.island = island
        self.rank, self.size = (island.rank, island.ranks) if island else (0, 1)

    def of_leader(self, value: Callable[[], _T]) -> _T:
        """Calls `value` on rank 0, and returns the result on all ranks."""
        if self.island is None:
            return value()
        found: _T = self.island.from_leader(value() if self.rank == 0 else None)
        return found

    def gather(self, value: _T) -> list[_T]:
        """Returns the values of all ranks."""
        return self.island.gather(value) if self.island else [value]

    def union(self, names: Iterable[str]) -> dict[str, None]:
        """Returns the names that any rank gives, as an ordered set."""
        return dict.fromkeys(name for own in self.gather(list(names)) for name in own)
