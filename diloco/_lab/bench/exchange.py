"""`diloco bench exchange`: what one shard can carry of the exchange of a launch, which is int4 with keys.

The learners share the machine with it, so the rates follow from its threads' CPU time. The merge is the mean, since
`diloco bench pretrain` measures the isotropic merge.
"""

from __future__ import annotations

import socket
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import torch

import diloco
from diloco._lab.bench.fleet_cell import thread_seconds
from diloco._lab.bench.rows import Row
from diloco._lab.bench.timing import ratios, spread
from diloco._lab.testing import Keys, SyncerProcess

LEARNERS, CORES, GBIT_PER_S = 8, 5, 4.4  # of a shard that syncs 8 B parameters with eight learners once a minute
MEMORY_COPIES = LEARNERS * 4 + 10  # of the fragment
_SMALL = 16  # The small fragment has this share of the elements.
_BITS = 4.125  # of an element in int4
_TENSORS = 16
_MERGE_THREAD = "diloco-worker"  # There are as many of these as cores.


def measure(elements: int, turns: int, say: Callable[[str], None]) -> Iterator[Row]:
    for suffix, count in (("", elements), ("_small", elements // _SMALL)):
        say(f"one shard with {LEARNERS} learners and a fragment of {count / 1e6:.3g} M elements")
        yield from _rows(count, turns, suffix)


def _rows(elements: int, turns: int, suffix: str) -> Iterator[Row]:
    size = round(LEARNERS * elements * _BITS / 8)
    rounds = [(threads, _raw_tcp_seconds(size)) for threads in _rounds(elements, turns + 1)][1:]
    in_all = [sum(threads.values()) for threads, _ in rounds]
    busiest = [max(one for name, one in threads.items() if _MERGE_THREAD not in name) for threads, _ in rounds]
    _, over_raw, _ = ratios(in_all, [raw for _, raw in rounds])
    for name, limit, seconds, remark in (
        ("cores", f"{CORES} cores", [one / CORES for one in in_all], f" (CPU time over raw TCP's: {over_raw:.1f})"),
        ("thread", "its busiest thread", busiest, ""),
    ):
        rates = [8e-9 * size / one for one in seconds]
        text, beside = (
            f"a shard's throughput each way, int4 with keys, fragments of {elements / 1e6:.3g} M, by {limit}",
            f"8 B, 8 learners and a sync a minute{remark}",
        )
        ratio = spread([rate / GBIT_PER_S for rate in rates])
        rate = statistics.median(rates)
        yield Row.beside(f"exchange_int4_{name}{suffix}", text, rate, "Gb/s", GBIT_PER_S, beside, ratio, ">=", 1.0)


def _rounds(elements: int, count: int) -> Iterator[dict[str, float]]:
    """Yields the CPU time of the syncer's threads for each round."""
    names, noise = (
        [f"learner-{number}" for number in range(LEARNERS)],
        1e-3 * torch.randn(16, elements // _TENSORS // 16),
    )
    models = [{f"w{i}": torch.zeros_like(noise, requires_grad=True) for i in range(_TENSORS)} for _ in names]
    with ExitStack() as stack:
        keys = Keys(stack.enter_context(tempfile.TemporaryDirectory(prefix="diloco-bench-")), *names)
        threads = stack.enter_context(ThreadPoolExecutor(LEARNERS))
        syncer = SyncerProcess(
            keys=keys,
            preset="auto",
            merge="mean",
            mode="lockstep",
            min_quorum=LEARNERS,
            num_fragments=1,
            sync_every=1,
            overlap_steps=0,
        )
        stack.enter_context(syncer)
        learners = []
        for name, model in zip(names, models, strict=True):
            own, of_syncer = keys.files(name).values()
            learner = diloco.Learner(model, syncer.endpoint, learner_id=name, key_file=own, syncer_key_file=of_syncer)
            stack.callback(learner.close)
            learners.append(learner)
        for _ in range(count):
            for tensor in (tensor for model in models for tensor in model.values()):
                tensor.detach().add_(noise)
            before = thread_seconds(syncer.pid)
            list(threads.map(diloco.Learner.step, learners))
            yield {name: seconds - before.get(name, 0.0) for name, seconds in thread_seconds(syncer.pid).items()}


def _raw_tcp_seconds(size: int) -> float:
    """Returns the CPU time of a thread that receives so many bytes and sends them back."""
    buffer = bytearray(b"1") * size
    with (
        ThreadPoolExecutor(1) as peer,
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as far,
        server.accept()[0] as near,
    ):
        peer.submit(far.sendall, buffer)
        returned = peer.submit(far.recv_into, buffer, size, socket.MSG_WAITALL)
        began = time.thread_time()
        near.recv_into(buffer, size, socket.MSG_WAITALL)
        near.sendall(buffer)
        returned.result()
        return time.thread_time() - began
