"""The batches of a script's own sampler, as a dataset that learners can divide."""

from __future__ import annotations

from collections.abc import Iterator, Sized
from itertools import islice
from typing import Any

from torch.utils.data import Sampler

from diloco._learner.data.generators import random_states_kept, reseed, seed_generators

_COMPARED_BATCHES = 8
_RANK_COUNTS = ("num_replicas", "world_size", "dp_size", "num_processes")


class SampledBatches:
    """Has a position for each batch of an epoch. All learners draw the same batches, and new ones in each epoch.

    Every epoch has as many batches as the first. A shorter one begins again, and a longer one is cut off.
    """

    def __init__(self, dataset: Any, sampler: Any, seed: int) -> None:
        self.dataset, self._sampler, self._seed = dataset, sampler, seed
        name = type(getattr(sampler, "sampler", sampler)).__name__
        if not isinstance(sampler, Sized):
            raise ValueError(f"expected a sampler with a length, so that learners can divide an epoch; got a {name}")
        self._epochs = {0: self._draw(0, len(sampler))}
        self._length = len(self._epochs[0])
        if self._draw(0, min(self._length, _COMPARED_BATCHES)) != self._epochs[0][:_COMPARED_BATCHES]:
            raise ValueError(
                f"expected a sampler that gives all learners the same batches, and the {name} gave others at a second "
                "try. Let it draw from torch's generator, or from one that its set_epoch() seeds"
            )
        ranks = max((getattr(part, name, 1) or 1 for part in _parts(sampler) for name in _RANK_COUNTS), default=1)
        self.is_of_one_rank = ranks > 1  # whether the sampler divides the samples among the ranks itself
        self.samples_per_position = round(ranks * sum(map(len, self._epochs[0])) / max(1, self._length))
        self.largest = ranks * max(map(len, self._epochs[0]), default=0)  # the most samples of a position

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, at: int) -> Any:
        """Returns the first sample of a batch. By a few of these the run compares the learners' data and samplers."""
        return self.dataset[self.indices(at)[0]]

    def indices(self, position: int) -> list[Any]:
        """Returns the batch at a position. It keeps two epochs, because leases overlap where one ends."""
        epoch, at = divmod(position, self._length)
        if epoch not in self._epochs:
            self._epochs = dict(list(self._epochs.items())[-1:]) | {epoch: self._draw(epoch, self._length)}
        return self._epochs[epoch][at % len(self._epochs[epoch])]

    def _draw(self, epoch: int, count: int) -> list[list[Any]]:
        with random_states_kept():
            seed_generators(self._seed + epoch)
            for part in _parts(self._sampler):
                for value in vars(part).values():
                    reseed(value)
                if hasattr(part, "set_epoch"):
                    part.set_epoch(epoch)
            return [list(batch) for batch in islice(self._sampler, count)]


def _parts(sampler: Any) -> Iterator[Any]:
    """Yields a sampler and those that it draws from."""
    if hasattr(sampler, "__dict__"):
        yield sampler
        for name, value in list(vars(sampler).items()):
            if isinstance(value, Sampler) or name.endswith(("sampler", "samplers")):
                for one in value if isinstance(value, list | tuple) else [value]:
                    yield from _parts(one)
