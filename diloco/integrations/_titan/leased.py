"""torchtitan's microbatches under leases, for a run whose number of ranks nobody knows in advance."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

from torch.utils.data import IterableDataset

from diloco.data import ShareLoader
from diloco.integrations._titan.position import load_place, place_of

# A part drops the tokens that fill no last microbatch, so it must be much larger than one.
_FEWEST_PARTS, _MOST_PARTS, _DOCUMENTS_OF_A_PART = 16, 4096, 16384


@dataclass(frozen=True)
class _Part:
    """Configures one pass over the documents that torchtitan would give to rank `index` of `count`."""

    dataset: Any
    index: int
    count: int

    def build(self, *, context: Any, dataset_iteration_policy: Any) -> Any:
        policy = replace(dataset_iteration_policy, dp_rank=self.index, dp_world_size=self.count, repeat=False)
        return self.dataset.build(context=context, dataset_iteration_policy=policy)


class _Microbatches(IterableDataset[Any]):
    """Yields those of a loader's configuration, each after its labels, by which the run recognises the data."""

    def __init__(self, config: Any, build: Callable[[Any], Any], *, is_part: bool = False) -> None:
        self._config, self._build, self.num_shards = config, build, 0
        self._loader: Any = None
        self._start: Any = {}
        self._stages = [config]  # Each has the next as its `dataset`.
        while hasattr(self._stages[-1], "dataset"):
            self._stages.append(self._stages[-1].dataset)
        if not is_part and hasattr(self._stages[-1], "source"):
            source = self._stages[-1].source.build()
            self._stages[-1] = replace(self._stages[-1], source=SimpleNamespace(build=lambda: source))
            files = getattr(getattr(source, "_dataset", None), "num_shards", 0)
            parts = min(_MOST_PARTS, len(source) // _DOCUMENTS_OF_A_PART) if hasattr(source, "__len__") else files
            self.num_shards = parts if parts >= _FEWEST_PARTS else 0

    def shard(self, num_shards: int, index: int) -> _Microbatches:
        config: Any = _Part(self._stages[-1], index, num_shards)
        for stage in reversed(self._stages[:-1]):
            config = replace(stage, dataset=config)
        return _Microbatches(config, self._build, is_part=True)

    def __iter__(self) -> Iterator[Any]:
        start, self._start = self._start, {}
        with closing(loader := self._build(self._config)):
            load_place(loader, start)
            self._loader = loader
            for batch in loader:
                yield batch.labels, batch
            self._loader = None

    def state_dict(self) -> Any:
        return self._start if self._loader is None else place_of(self._loader)

    def load_state_dict(self, state: Any) -> None:
        self._loader, self._start = None, state


class LeasedData:
    """Stands in for a loader. `build` makes the one of rank 0 of 1 from a configuration."""

    def __init__(self, config: Any, build: Callable[[Any], Any], ranks: tuple[int, int]) -> None:
        self._repeats = getattr(config, "repeat", False)
        self.loader = ShareLoader(
            _Microbatches(config, build), "lease", drop_last=True, ranks=ranks, collate_fn=lambda one: one[0][1]
        )

    def __iter__(self) -> Iterator[Any]:
        while self._repeats or self.loader.epoch == 0:
            yield from self.loader

    def state_dict(self) -> dict[str, Any]:
        """Returns an empty state, because the run has the position."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Does nothing, because a checkpoint has no position."""

    def close(self) -> None:
        """Does nothing, because each reader closes its own loader."""
