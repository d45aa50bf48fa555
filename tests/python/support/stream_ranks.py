"""The ranks of one learner as threads. Their loaders talk over real Gloo groups."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from itertools import chain, islice, repeat
from typing import Any
from unittest.mock import patch

import torch.distributed as dist
import torch.testing._internal.distributed.fake_pg  # noqa: F401
from ranks import TIMEOUT_S, on_all

from diloco.data import ShareLoader


@contextmanager
def job() -> Iterator[None]:
    dist.init_process_group("fake", rank=0, world_size=4, store=dist.HashStore())
    try:
        with patch("diloco._learner.data.stream_ranks.timeout_of", return_value=timedelta(seconds=TIMEOUT_S)):
            yield
    finally:
        dist.destroy_process_group()


def island(dataset: Callable[[int], Any], ranks: int, *arguments: Any, **options: Any) -> list[ShareLoader]:
    return [ShareLoader(dataset(rank), *arguments, ranks=(rank, ranks), **options) for rank in range(ranks)]


def batches(loader: ShareLoader, steps: int | None = None) -> list[list[int]]:
    """So many, or the rest of the epoch."""
    taken = loader if steps is None else islice(chain.from_iterable(repeat(loader)), steps)
    return [(batch["id"] if isinstance(batch, dict) else batch).tolist() for batch in taken]


def samples(loaders: list[ShareLoader], steps: int | None = None) -> list[int]:
    """Step by step. All ranks must have the same number of batches, and then the same state."""
    if len(loaders) == 1:
        return list(chain(*batches(loaders[0], steps)))
    by_rank = on_all(len(loaders), lambda rank: batches(loaders[rank], steps))
    assert all(loader.state_dict() == loaders[0].state_dict() for loader in loaders)
    return [sample for step in zip(*by_rank, strict=True) for batch in step for sample in batch]


def continued(loaders: list[ShareLoader], earlier: list[ShareLoader]) -> list[ShareLoader]:
    for loader in loaders:
        loader.load_state_dict(earlier[0].state_dict())
    return loaders
