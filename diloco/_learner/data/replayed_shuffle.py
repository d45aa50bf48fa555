"""Gives a shuffled stream of Hugging Face's datasets an exact state. Import it only if the script has such a stream.

The state of a shuffle lacks its buffer, so loading it loses samples. Here the shuffle is repeated from the beginning
instead, and the stages after it, which do the costly work of tokenising, continue from their own states.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

from datasets.iterable_dataset import BufferShuffledExamplesIterable, _BaseExamplesIterable


def with_replayed_shuffle(dataset: Any) -> Any:
    """Returns a stream with the same samples in the same order."""
    replayed = dataset.shard(1, 0)
    vars(replayed)["_ex_iterable"] = _replace_shuffles(vars(replayed)["_ex_iterable"])
    return replayed


def _replace_shuffles(stage: Any) -> Any:
    if isinstance(stage, BufferShuffledExamplesIterable):
        return ReplayedShuffle(stage)
    stage = copy.copy(stage)
    if hasattr(stage, "ex_iterable"):
        stage.ex_iterable = _replace_shuffles(stage.ex_iterable)
    elif hasattr(stage, "ex_iterables"):
        stage.ex_iterables = [_replace_shuffles(part) for part in stage.ex_iterables]
    return stage


class ReplayedShuffle(_BaseExamplesIterable):  # type: ignore[misc]
    """A stage whose state is the number of rows or tables that it has passed on."""

    def __init__(self, stage: Any) -> None:
        self.ex_iterable = stage
        self._init_state_dict()

    def _init_state_dict(self) -> dict[str, int]:
        self._state_dict = {"passed": 0}
        return self._state_dict

    def _rest_of(self, read: Callable[[], Iterable[Any]]) -> Iterator[Any]:
        self.ex_iterable._init_state_dict()
        for item in islice(read(), self._state_dict["passed"], None):
            self._state_dict["passed"] += 1
            yield item

    def __iter__(self) -> Iterator[Any]:
        return self._rest_of(lambda: self.ex_iterable)

    @property
    def iter_arrow(self) -> Callable[[], Iterator[Any]] | None:
        return (lambda: self._rest_of(self.ex_iterable.iter_arrow)) if self.ex_iterable.iter_arrow else None

    @property
    def is_typed(self) -> bool:
        return bool(self.ex_iterable.is_typed)

    @property
    def features(self) -> Any:
        return self.ex_iterable.features

    @property
    def num_shards(self) -> int:
        return int(self.ex_iterable.num_shards)

    def shuffle_data_sources(self, generator: Any) -> ReplayedShuffle:
        return ReplayedShuffle(self.ex_iterable.shuffle_data_sources(generator))

    def shard_data_sources(self, num_shards: int, index: int, contiguous: bool = True) -> ReplayedShuffle:
        return ReplayedShuffle(self.ex_iterable.shard_data_sources(num_shards, index, contiguous=contiguous))
