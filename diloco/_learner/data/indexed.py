"""The two sources for a map-style dataset. Both put it into the same order, which is a new one in each epoch."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import count
from typing import Any

import torch
from torch.utils.data import DataLoader, Sampler

from diloco._learner.data.cutter import Cutter, Position
from diloco._learner.data.fixed import FixedShare
from diloco._learner.data.journal import Cursor
from diloco._learner.data.leased_steps import LeasedSteps
from diloco._learner.data.order import permutation
from diloco._learner.data.sampled import SampledBatches
from diloco._learner.data.source import Data, DataRecord
from diloco._learner.data.spans import Spans


class _Batches(Sampler[list[int]]):
    """The batch sampler of a DataLoader that outlives an epoch, so that its workers can be persistent."""

    batches: Iterable[list[int]] = ()

    def __iter__(self) -> Iterator[list[int]]:
        return iter(self.batches)

    def __reduce__(self) -> tuple[type[_Batches], tuple[()]]:
        return _Batches, ()  # a generator cannot be pickled, and every loop sets a new one


class _Samples:
    """Loads batches by their positions, which count through all epochs."""

    def __init__(self, data: Data, shares: int) -> None:
        self._data, self._sampler = data, _Batches()
        if len(self) < shares:
            raise ValueError(f"expected a sample for each of {shares} shares, got {len(self)} samples")
        self._sampled = data.dataset if isinstance(data.dataset, SampledBatches) else None
        self._loader = DataLoader(
            self._sampled.dataset if self._sampled else data.dataset, batch_sampler=self._sampler, **data.options
        )
        self._orders: dict[tuple[int, int], torch.Tensor] = {}

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_orders": {}}

    def __len__(self) -> int:
        return len(self._data.dataset)

    def order(self) -> dict[str, Any]:
        return {"samples": len(self), "shuffle": self._data.shuffle, "seed": self._data.seed}

    def loaded(self, batches: Iterable[Iterable[int]]) -> Iterator[Any]:
        size = len(self)
        if sampled := self._sampled:
            self._sampler.batches = (sampled.indices(position) for (position,) in batches)
        else:
            self._sampler.batches = ([self._index(position, size) for position in batch] for batch in batches)
        yield from self._loader

    def _index(self, position: int, size: int) -> int:
        """Returns the sample at a position. It keeps two epochs' orders, because leases overlap where one ends."""
        epoch, at = divmod(position, size)
        if not self._data.shuffle:
            return at
        if (epoch, size) not in self._orders:
            self._orders = dict(list(self._orders.items())[-1:])
            self._orders[epoch, size] = permutation(size, self._data.seed + epoch)
        return int(self._orders[epoch, size][at])


class IndexedShare(FixedShare):
    def __init__(self, data: Data, share: tuple[int, int]) -> None:
        super().__init__(data, share)
        self._samples = _Samples(data, share[1])
        self._now: Position = (0, 0)
        self._previous = self._now  # before the last batch

    @property
    def moved(self) -> bool:
        return self._previous != (0, 0)

    def length(self, cutter: Cutter) -> int:
        return cutter.batches(len(self._own(0)))

    def samples_read(self, cutter: Cutter) -> int:
        return self._now[0] * cutter.used(len(self._own(0))) + self._now[1]

    def order(self) -> dict[str, Any]:
        return {"share": list(self._share)} | self._samples.order()

    def _position(self, *, before_last: bool) -> dict[str, Any]:
        epoch, position = self._previous if before_last else self._now
        return {"epoch": epoch, "position": position}

    def _load(self, saved: Mapping[str, Any]) -> None:
        self._previous = self._now = (int(saved["epoch"]), int(saved["position"]))

    def _point(self) -> Position:
        return self._now

    def _go_to(self, cursor: Cursor) -> None:
        self._previous = self._now = (cursor.epoch, cursor.taken)

    def _start_after(self, samples: int, cutter: Cutter) -> None:
        per_epoch = cutter.used(len(self._own(0)))
        self._previous = self._now = divmod(samples, per_epoch) if per_epoch else (0, samples)

    def _part_of(self, record: DataRecord) -> int:
        others = record._replace(cursors=[cursor for cursor in record.cursors if cursor.at >> 32 != self._share[1]])
        return max(len(record.read), others.read_in_shares(len(self._samples))) // self._share[1]

    def _rest_of_epoch(self, cutter: Cutter) -> Iterator[Any]:
        for after, _, batch in self._from(self._now, cutter):
            self._previous, self._now = self._now, after
            yield batch

    def _preview(self, cutter: Cutter) -> Iterator[tuple[int, Any]]:
        return (one[1:] for one in self._from((0, 0), cutter))

    def _own(self, epoch: int) -> range:
        return range(epoch * len(self._samples) + self._share[0], (epoch + 1) * len(self._samples), self._share[1])

    def _from(self, start: Position, cutter: Cutter) -> Iterator[tuple[Position, int, Any]]:
        """Returns the rest of an epoch: for each batch the position after it, its number of samples, and the batch."""
        if not cutter.batches(size := len(self._own(0))):
            raise cutter.no_batch(size)
        if not cutter.batches(size - start[1]):  # the position was saved with a smaller batch
            start = (start[0] + 1, 0)
        rest = self._own(start[0])[start[1] :]
        batches = self._samples.loaded(cut.samples for cut in cutter.cut(rest, start))
        # The workers run ahead in the cuts above. These are the same cuts, at the pace of the training loop.
        for cut, batch in zip(cutter.cut(rest, start), batches, strict=True):
            yield cut.after, len(cut.samples), batch


class IndexedLease(LeasedSteps):
    def __init__(self, data: Data) -> None:
        super().__init__(data)
        self._samples = _Samples(data, 1)

    def order(self) -> dict[str, Any]:
        return {"share": "lease"} | self._samples.order()

    def load(self, saved: Mapping[str, Any]) -> None:
        """Also takes the position of a fixed share, and assumes that all shares had come as far."""
        if isinstance(saved.get("position"), int):
            size = len(self._samples)
            read = saved["epoch"] * size + min(size, saved["position"] * saved["share"][1])
            saved = {**saved, "share": "lease", "read": [0, read] if read else []}
        super().load(saved)

    def ends_epoch(self) -> bool:
        return self._epoch_of(0) > self._epoch

    def _read_in_shares(self, record: DataRecord) -> Spans:
        return Spans.below(record.read_in_shares(len(self._samples)))

    def _prefetched_steps(self) -> int:
        return int(self._data.options.get("num_workers", 0) * (self._data.options.get("prefetch_factor") or 2))

    def _epoch_of(self, at: int) -> int:
        return self._step_at(at).edges[0] // len(self._samples)

    def _loaded(self, steps: Iterator[list[int]]) -> Iterator[Any]:
        return self._samples.loaded(steps)

    def _preview(self, cutter: Cutter) -> Iterator[tuple[int, Any]]:
        size = cutter.batch_size
        return ((size, batch) for batch in self._samples.loaded(range(at, at + size) for at in count(0, size)))
