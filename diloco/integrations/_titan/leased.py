"""torchtitan's datasets under leases, for a run whose number of ranks nobody knows in advance."""

from __future__ import annotations

import copy
import random
from collections.abc import Iterator
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from diloco._loop.toolkit import collated
from diloco.data import ShareLoader

_MOST_PARTS, _DOCUMENTS_OF_A_PART = 4096, 256  # of a dataset that is no stream
_OPTIONS = ("collate_fn", "num_workers", "pin_memory", "prefetch_factor")


class _Packed(IterableDataset[Any]):
    """One pass of a dataset that packs documents into sequences. A part of it packs only its own files."""

    def __init__(self, unread: Any, documents: Any) -> None:
        self._unread, self._documents, self._packer = unread, documents, copy.copy(unread)
        buffers: dict[str, Any] = {name: [] for name, value in vars(unread).items() if isinstance(value, list)}
        vars(self._packer).update(buffers, _original_data=documents, _data=documents, infinite=False)
        self._ex_iterable = getattr(documents, "_ex_iterable", None)  # It shows whether they are cut or shuffled.
        is_stream = self._ex_iterable is not None
        parts = documents.num_shards if is_stream else min(_MOST_PARTS, len(documents) // _DOCUMENTS_OF_A_PART)
        self.num_shards = max(1, parts)

    def shard(self, num_shards: int, index: int) -> _Packed:
        return _Packed(self._unread, self._documents.shard(num_shards, index))

    def __iter__(self) -> Iterator[Any]:
        yield from self._packer

    def state_dict(self) -> Any:
        return self._packer.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self._packer.load_state_dict(state)


class LeasedData:
    """Replaces a loader for rank 0 of 1 by leased data. Each dataset of a mixture has a lease of its own."""

    def __init__(self, original: Any, ranks: tuple[int, int]) -> None:
        if not isinstance(original, DataLoader) or not original.batch_size:
            raise ValueError(
                f"expected a DataLoader with a batch_size to divide among the sites, got a {type(original).__name__}. "
                "Pass --data-ranks FIRST/TOTAL: this site's first data-parallel rank, and their number at all sites"
            )
        self._dataset, self._size = original.dataset, original.batch_size
        self._options = {name: getattr(original, name) for name in _OPTIONS}
        self._datasets = getattr(self._dataset, "_datasets", [self._dataset])
        is_mixture = len(self._datasets) > 1
        size, options = (1, self._options | {"collate_fn": list}) if is_mixture else (self._size, self._options)
        self.loaders = [
            ShareLoader(_by_file(one), "lease", size, drop_last=True, ranks=ranks, name=str(at) * is_mixture, **options)
            for at, one in enumerate(self._datasets)
        ]
        self.seed = ""  # of the mixture, and the same on all ranks

    def __iter__(self) -> Iterator[Any]:
        if len(self.loaders) == 1:
            while self._goes_on(0):
                yield from self.loaders[0]
            return
        samples = self._mixed()
        while len(batch := list(islice(samples, self._size))) == self._size:
            yield collated(batch, self._options)

    def _goes_on(self, at: int) -> bool:
        return bool(getattr(self._datasets[at], "infinite", False)) or self.loaders[at].epoch == 0

    def _mixed(self) -> Iterator[Any]:
        mixture: Any = self._dataset
        draw, numbers = random.Random(self.seed), range(len(self.loaders))
        loops = [iter(loader) for loader in self.loaders]
        while (all if mixture._stopping_strategy == "on_first_exhausted" else any)(map(self._goes_on, numbers)):
            (at,) = draw.choices(numbers, mixture._probs)
            one: list[Any] = next(loops[at], [])
            if not one:
                loops[at] = iter(self.loaders[at])
            yield from one

    def state_dict(self) -> dict[str, Any]:
        """Returns an empty state, because the run has the position."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Does nothing, because a checkpoint has no position."""


def _by_file(dataset: Any) -> Any:
    return _Packed(dataset, dataset._original_data) if hasattr(dataset, "_original_data") else dataset
