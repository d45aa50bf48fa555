"""The processes that form a learner."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import TypeVar

import torch
from torch._C._distributed_c10d import AllgatherOptions

from diloco._model.island import Island

_T = TypeVar("_T")
_WRITING_S = 3600.0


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

    def agree(self, holds: bool, within_s: float) -> bool:
        """Returns whether a condition holds on all ranks, or False if one is gone or does not answer in time."""
        if self.island is None:
            return holds
        options = AllgatherOptions()
        options.timeout = timedelta(seconds=within_s)
        votes = [torch.zeros(1, dtype=torch.int64, device="cpu") for _ in range(self.size)]
        try:
            vote = torch.tensor([int(holds)], device="cpu")
            self.island.talk.allgather([votes], [vote], options).wait(options.timeout)
        except RuntimeError:
            return False
        return all(int(vote) == 1 for vote in votes)

    def await_writers(self) -> None:
        """Waits for ranks that write to a disk. The script's next collective would do so only until its timeout."""
        self.agree(True, _WRITING_S)

    def union(self, names: Iterable[str]) -> dict[str, None]:
        """Returns the names that any rank gives, as an ordered set."""
        return dict.fromkeys(name for own in self.gather(list(names)) for name in own)
