"""`diloco bench exchange`: from the delta that is ready to the new weights, beside raw TCP that moves as many bytes,
and beside an all-reduce."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from typing import Any

import torch
from torch import distributed
from torch._C._distributed_c10d import HashStore

from diloco._lab.bench import shard_rate
from diloco._lab.bench.rows import Row, time_row
from diloco._lab.bench.timing import in_turn
from diloco._lab.native import _C_lab
from diloco._tools.report import cores

LEARNERS = 2
MEMORY_COPIES = shard_rate.LEARNERS * 4 + 10  # of the fragment
_TIMEOUT = timedelta(seconds=60)
_INTERFACE = "GLOO_SOCKET_IFNAME"


def measure(mebibytes: int, turns: int, say: Callable[[str], None]) -> list[Row]:
    """Measures the exchange of fragments of this size in f32. `say` hears what is being measured."""
    elements = mebibytes << 18
    all_reduce = AllReduce(elements, LEARNERS)
    rows: list[Row] = []
    for dtype in ("f32", "bf16"):
        say(f"exchange of {mebibytes} MiB of weights between {LEARNERS} learners, {dtype} on the wire")
        native = _C_lab.WireRuns()
        native.add_exchange(elements, LEARNERS, dtype == "bf16", cores())
        runs = {name: partial(native.run, name) for name in native.names()}
        seconds = in_turn({**runs, "gloo": all_reduce.run}, turns)
        text = f"exchange, {LEARNERS} learners, {dtype} on the wire"
        ours, goal = seconds["exchange"], 1.6 if dtype == "f32" else 1.0
        if dtype == "f32":
            rows.append(time_row("exchange_f32_raw", text, ours, seconds["star"], "raw TCP, the same bytes", "<=", 1.2))
        rows.append(time_row(f"exchange_{dtype}_gloo", text, ours, seconds["gloo"], "Gloo all-reduce, f32", "<=", goal))
        del native, runs  # its threads
    say(f"one shard with {shard_rate.LEARNERS} learners, int4 with keys")
    return [*rows, *shard_rate.measure(elements, turns)]


class AllReduce:
    """Times Gloo's sum of `ranks` tensors of so many f32 elements. Raises RuntimeError if Gloo fails.

    Every rank is a thread of this process, as every end of the measured exchange is.
    """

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
