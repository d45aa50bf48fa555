"""diloco.data.ByFile: a map-style dataset as a stream of its files."""

from __future__ import annotations

import copy
import operator
from collections.abc import Iterable, Iterator
from itertools import accumulate, pairwise
from typing import Any

from torch.utils.data import IterableDataset

from diloco._learner.data.order import permutation
from diloco._learner.data.source import FEWEST_LEASED_FILES, has_oversized


class ByFile(IterableDataset[Any]):
    """Reads a map-style dataset one file at a time, so that a site fetches only the files that it trains on.

    Give it to a `ShareLoader` in place of the dataset. The files come in a random order, and so do the samples of each.
    A batch comes from one file, so the files should be alike.

    Args:
        dataset: a map-style dataset whose consecutive samples lie in the same file.
        lengths: the number of samples of each file, or one number for all of them.
        seed: the seed of the order. Give all learners the same value.
    """

    def __init__(self, dataset: Any, lengths: int | Iterable[int], *, seed: int = 0) -> None:
        if isinstance(lengths, Iterable):
            edges = [0, *accumulate(map(operator.index, lengths))]
        else:
            edges = [*range(0, len(dataset), lengths), len(dataset)] if lengths > 0 else [0]
        if edges[-1] != len(dataset) or edges != sorted(edges):
            raise ValueError(f"lengths: expected numbers of samples that add up to {len(dataset)}, got {lengths!r:.80}")
        self.dataset, self._seed = dataset, operator.index(seed)
        files = [range(begin, end) for begin, end in pairwise(edges)]
        if has_oversized(list(map(len, files))):  # Several ranks must be able to read such a file.
            most = 2 * -(-len(dataset) // max(len(files), 2 * FEWEST_LEASED_FILES))
            files = [file[at : at + most] for file in files for at in range(0, len(file), most)]
        self._files = [files[at] for at in self._order(len(files), 0)]
        self._epoch = self._start = self._taken = 0

    @property
    def num_shards(self) -> int:
        """The number of files."""
        return len(self._files)

    def shard(self, num_shards: int, index: int) -> ByFile:
        """Returns a stream of every `num_shards`-th file."""
        part = copy.copy(self)
        part._files = self._files[index::num_shards]
        return part

    def set_epoch(self, epoch: int) -> None:
        """Chooses the epoch, each of which has another order within the files."""
        self._epoch = epoch

    def state_dict(self) -> dict[str, int]:
        """Returns the place of the present loop."""
        return {"taken": self._taken}

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Makes the next loop start at that place."""
        self._start = self._taken = state_dict["taken"]

    def __iter__(self) -> Iterator[Any]:
        skip, self._taken, self._start = self._start, self._start, 0
        for file in self._files:
            if skip < len(file):
                for at in self._order(len(file), self._epoch * len(self.dataset) + file.stop)[skip:]:
                    self._taken += 1
                    yield self.dataset[file[at]]
            skip = max(0, skip - len(file))

    def _order(self, count: int, salt: int) -> list[int]:
        return permutation(count, self._seed + salt).tolist()
