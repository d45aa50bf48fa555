"""Reads one strand of a stream from a given place, in this process or in a worker of its own."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from copy import copy
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate, get_worker_info
from torch.utils.data._utils import worker as torch_worker
from torch.utils.data._utils.pin_memory import pin_memory

from diloco._learner.data.cutter import Cutter
from diloco._learner.data.generators import drawn_apart
from diloco._learner.data.stream_position import Place
from diloco._learner.data.stream_traits import digest_of, packed_states, unpacked_states, without_pause

_STATE_EVERY = 16  # steps; a dataset's state may be large, and reading these again is cheap
_COMPARED_SAMPLES = 4
_END = object()


class PlacedBatch(NamedTuple):
    """A batch with its place, since a worker runs ahead. A strand that has nothing left gives no samples."""

    batch: Any
    samples: int
    after: Place  # without a state unless that is new
    digest: str = ""  # of the first samples, in the first piece


@dataclass
class Strand(IterableDataset[PlacedBatch]):
    dataset: Any
    share: tuple[int, int]  # which of its samples are kept
    worker: tuple[int, int]  # what get_worker_info() tells it
    cutter: Cutter
    epoch: int
    start: Place
    options: dict[str, Any]  # of the DataLoader
    first_state: str = ""  # that of the unread dataset
    seed: int | None = None  # of the random numbers that it draws, if all learners must get the same samples

    def pieces(self) -> Iterator[PlacedBatch]:
        """Returns the batches. Each strand has a DataLoader, so that their places decide which comes next."""
        workers = int(self.options.get("num_workers", 0) > 0 or self.worker[1] > 1)
        own = {"collate_fn": _unchanged, "num_workers": workers, "worker_init_fn": None, "persistent_workers": False}
        options: dict[str, Any] = self.options | own
        self.options = {name: self.options.get(name) for name in ("collate_fn", "worker_init_fn")}  # may be pickled
        return iter(DataLoader(self, batch_size=None, **options))

    def __iter__(self) -> Iterator[PlacedBatch]:
        seed = None if self.seed is None else self.seed + self.epoch
        become_worker(self.dataset, self.worker, self.options["worker_init_fn"], seed)
        pieces = self._pieces() if seed is None else drawn_apart(self._pieces(), seed)
        collate = self.options["collate_fn"] or default_collate
        while True:
            with without_pause():
                piece = next(pieces, None)
            if piece is None:
                return
            yield piece._replace(batch=collate(piece.batch)) if piece.samples else piece

    def _pieces(self) -> Iterator[PlacedBatch]:
        """Yields the batches as lists of their samples."""
        (index, shares), taken = self.share, self.start.taken
        self._yielded, self._states = self.start.state_at, deque[tuple[str, int]]()
        own = islice(self._samples(), index + taken * shares - self.start.state_at, None, shares)
        first = list(islice(own, _COMPARED_SAMPLES))
        digest, cut = digest_of(first), None
        for cut in self.cutter.cut(chain(first, own), (0, taken)):
            state = ("", 0)
            while self._states and self._states[0][1] <= cut.taken * shares:  # the cutter reads ahead
                state = self._states.popleft()
            yield PlacedBatch(cut.samples, len(cut.samples), Place(cut.taken, cut.after[0] > 0, *state), digest)
            digest = ""
        if cut is None:
            yield PlacedBatch(None, 0, Place(len(range(index, self._yielded, shares)), ended=True), digest)

    def _samples(self) -> Iterator[Any]:
        yield from self._one_pass()
        if not self._yielded and self.first_state:  # It keeps its place even at its end.
            self.dataset.load_state_dict(*unpacked_states(self.first_state))
            yield from self._one_pass()

    def _one_pass(self) -> Iterator[Any]:
        of_dataset, of_iterator = unpacked_states(self.start.state) if self.start.state else (None, None)
        if hasattr(self.dataset, "set_epoch"):
            self.dataset.set_epoch(self.epoch)
        if of_dataset is not None:
            self.dataset.load_state_dict(of_dataset)
        iterator = iter(self.dataset)
        if of_iterator is not None:
            iterator.load_state_dict(of_iterator)
        step = self.cutter.step * self.share[1]
        while (sample := next(iterator, _END)) is not _END:  # `for` would call __iter__ again, which may reset it
            self._yielded += 1
            if self._yielded % (_STATE_EVERY * step) == step and (state := packed_states(self.dataset, iterator)):
                self._states.append((state, self._yielded))
            yield sample


def become_worker(
    dataset: Any, worker: tuple[int, int], prepare: Callable[[int], None] | None, seed: int | None = None
) -> None:
    """Lets the dataset see itself in get_worker_info() as that one of so many workers, in a worker process."""
    if info := get_worker_info():
        torch_worker._worker_info = changed = copy(info)
        own = {
            "id": worker[0],
            "num_workers": worker[1],
            "dataset": dataset,
            "seed": info.seed if seed is None else seed,
        }
        for name, value in own.items():
            object.__setattr__(changed, name, value)  # It is frozen, and in torch 2.11 it is no dataclass.
        if prepare:
            prepare(worker[0])


def collated(samples: list[Any], options: dict[str, Any]) -> Any:
    """Returns the batch that a DataLoader with these options would make."""
    batch = (options.get("collate_fn") or default_collate)(samples)
    pins = options.get("pin_memory") and torch.accelerator.is_available()
    return pin_memory(batch) if pins else batch  # type: ignore[no-untyped-call]


def _unchanged(piece: PlacedBatch) -> PlacedBatch:
    return piece
