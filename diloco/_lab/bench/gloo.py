"""An all-reduce of torch.distributed's Gloo over loopback. Every rank is a thread of this process, as every end of the
exchange beside it is."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import torch
from torch import distributed
from torch._C._distributed_c10d import HashStore

_TIMEOUT = timedelta(seconds=60)
_INTERFACE = "GLOO_SOCKET_IFNAME"


class AllReduce:
    """Times Gloo's sum of `ranks` tensors of so many f32 elements. Raises RuntimeError if Gloo fails."""

    def __init__(self, elements: int, ranks: int) -> None:
        store = HashStore()
        self._tensors = [torch.zeros(elements) for _ in range(ranks)]
        self._groups: list[Any] = [None] * ranks

        def connect(rank: int) -> None:
            self._groups[rank] = distributed.ProcessGroupGloo(store, rank, ranks, _TIMEOUT)

        before = os.environ.get(_INTERFACE)
        os.environ[_INTERFACE] = "lo"
        try:
            _side_by_side(ranks, connect)
        finally:
            if before is None:
                del os.environ[_INTERFACE]
            else:
                os.environ[_INTERFACE] = before

    def run(self) -> float:
        start = time.perf_counter()
        _side_by_side(len(self._groups), lambda rank: self._groups[rank].allreduce([self._tensors[rank]]).wait())
        return time.perf_counter() - start


def _side_by_side(count: int, body: Callable[[int], object]) -> None:
    with ThreadPoolExecutor(count) as threads:
        list(threads.map(body, range(count)))
