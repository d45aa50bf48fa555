"""How the data-parallel ranks of a learner talk about one stream."""

from __future__ import annotations

import os
from collections import Counter
from typing import TypeVar

import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore

from diloco._learner.data.stream_parcel import from_bytes, to_bytes
from diloco._model.dist.rendezvous import gather_bytes, gloo_group, timeout_of

_T = TypeVar("_T")
_streams: Counter[tuple[str, int]] = Counter()  # how many of each name a rank has begun


class UnsendableError(TypeError):
    """A batch cannot be sent to another rank. All ranks raise it together."""


def can_talk(ranks: int) -> bool:
    return ranks > 1 and dist.is_initialized() and dist.get_world_size() >= ranks


class StreamRanks:
    """The ranks that read a stream. They meet in the job's store, so other ranks need not take part."""

    def __init__(self, name: str, rank: int, ranks: int) -> None:
        self._rank, self._ranks = rank, ranks
        self._group: dist.ProcessGroup | None = None
        name = f"{name}/{ranks}"
        _streams[name, rank] += 1
        prefix = f"diloco/stream/{os.environ.get('TORCHELASTIC_RESTART_COUNT')}/{name}/{_streams[name, rank]}"
        self._store = PrefixStore(prefix, dist.distributed_c10d._get_default_store())

    def agree_on(self, key: str, value: str) -> bool:
        """Whether the first rank that came here had the same value. It waits for nobody."""
        return self._store.compare_set(key, "", value).decode() == value

    def gather(self, value: _T) -> list[_T]:
        """Returns the values of all ranks, which call it together."""
        self._group = self._group or self._make_group()
        try:
            own = to_bytes((value, ""))
        except TypeError as error:
            own = to_bytes((None, str(error)))
        values, errors = zip(*map(from_bytes, gather_bytes(self._group, own)), strict=True)
        if any(errors):
            raise UnsendableError(
                f"a rank has run out of data, and cannot be sent another's batch ({max(errors)}). Let collate_fn "
                "return a dictionary of tensors"
            )
        return list(values)

    def _make_group(self) -> dist.ProcessGroup:
        """Makes the process group. Processes that compute on the same batch each enter another one."""
        store = PrefixStore(f"group-{self._store.add(f'copies-{self._rank}', 1)}", self._store)
        assert dist.group.WORLD is not None
        return gloo_group(store, self._rank, self._ranks, timeout_of(dist.group.WORLD))
