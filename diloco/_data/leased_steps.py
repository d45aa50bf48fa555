"""Turns a learner's lease into steps, which are the same on all of its ranks."""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import count, pairwise
from typing import Any

import torch

from diloco._data.lease import Lease
from diloco._data.spans import Spans
from diloco._learner.runtime import Runtime

# The syncer keeps one lease for each learner and name, so a new loader takes the place of the one before it.
_attached: weakref.WeakKeyDictionary[Runtime, dict[str, LeasedSteps]] = weakref.WeakKeyDictionary()


class LeasedSteps:
    """The ranks of an island make the same calls in the same order, because rank 0 tells the others what it draws."""

    def __init__(self, name: str, samples: int, shuffle: bool, seed: int) -> None:
        if not isinstance(name, str) or not name.isprintable() or len(name.encode()) > 128:
            raise ValueError(f"name: expected printable text of at most 128 bytes, got {name!r}")
        self.epoch = 0
        self._name, self._samples, self._shuffle, self._seed = name, samples, shuffle, seed
        self._read = self._last = Spans()
        self._drawn: deque[Spans] = deque()  # These steps have not reached the training loop.
        self._delivered = self._step = self._thread_id = 0
        self._orders: dict[int, torch.Tensor] = {}
        self._member: weakref.ref[Runtime] | None = None  # A learner that is dropped must close at once.
        self._lease: Lease | None = None
        self._closes_with: object = None

    def __getstate__(self) -> dict[str, Any]:
        """A copy keeps the position, and belongs to no learner."""
        return vars(self) | {"_member": None, "_lease": None, "_closes_with": None, "_orders": {}, "_drawn": deque()}

    @property
    def attached(self) -> bool:
        runtime = self._member() if self._member else None
        return runtime is not None and not runtime.context.closed

    @property
    def samples_read(self) -> int:
        return len(self._read)

    def attach(self, runtime: Runtime, step: int, ahead: int, tokens: float) -> None:
        """A step takes `step` samples, and workers prefetch `ahead` steps. A sample counts `tokens`, 0 if unknown."""
        learner, named = runtime.context, _attached.setdefault(runtime, {})
        if former := named.get(self._name):
            former._detach()
        self._detach()
        named[self._name] = self
        self._member, self._step, self._thread_id = weakref.ref(runtime), step, threading.get_ident()
        if learner.rank == 0:
            order = f"seed {self._seed}" if self._shuffle else "shuffle=False"
            dataset = {"name": self._name, "samples": self._samples, "order": order, "tokens": tokens}
            self._lease = Lease(learner, dataset, step, ahead, self._read)
            self._lease.begin(learner)
        self._draw()
        self.epoch = max(self.epoch, self._epoch_of(0))

    def rest_of_epoch(self, rank: int, ranks: int) -> Iterator[list[int]]:
        """Yields this rank's indices for each step. It may run ahead of deliver()."""
        self.epoch = max(self.epoch, self._epoch_of(0))
        for number in count(self._delivered):
            at = number - self._delivered
            if self._epoch_of(at) > self.epoch:
                return
            yield self.indices(list(self._drawn[at])[rank::ranks])

    def deliver(self) -> None:
        """The training loop receives the oldest step."""
        runtime = self._runtime_now()
        self._last = self._drawn.popleft()
        self._read |= self._last
        self._delivered += 1
        if self._lease is not None:
            self._lease.mark_read(self._last)
            self._lease.renew(runtime.context)

    def end_epoch(self) -> None:
        self.epoch = max(self.epoch, self._epoch_of(0))

    def indices(self, positions: list[int]) -> list[int]:
        places = (divmod(position, self._samples) for position in positions)
        return [int(self._order_of(epoch)[at]) if self._shuffle else at for epoch, at in places]

    def state(self, *, before_last: bool = False) -> dict[str, Any]:
        return {"epoch": self.epoch, "read": list((self._read - self._last if before_last else self._read).edges)}

    def load(self, state: Mapping[str, Any]) -> None:
        epoch, edges = int(state["epoch"]), state.get("read")
        paired = isinstance(edges, list) and len(edges) % 2 == 0 and all(isinstance(edge, int) for edge in edges)
        if not paired or any(low >= high for low, high in pairwise([-1, *state["read"]])):
            raise ValueError(f"read: expected pairs of rising positions, got {edges!r:.80}; load an undamaged state")
        self.epoch, self._read, self._last = epoch, Spans(state["read"]), Spans()
        self._drawn.clear()
        if self._lease is not None:
            self._lease.put_back()
            self._lease.mark_read(self._read)

    def _detach(self) -> None:
        if self._lease is not None:
            self._lease.close()
        self._member = self._lease = self._closes_with = None
        self._drawn.clear()

    def _runtime_now(self) -> Runtime:
        if self._member is None or (runtime := self._member()) is None:
            raise RuntimeError(
                "this loader's learner is gone, or another loader has taken over its lease; expected one loader for "
                "each name= of a learner"
            )
        if self._lease is not None and self._closes_with is not runtime.closing.at_close:  # recover() replaces it.
            self._closes_with = runtime.closing.at_close
            runtime.closing.at_close.callback(self._lease.close)
        return runtime

    def _epoch_of(self, at: int) -> int:
        while at >= len(self._drawn):
            self._draw()
        return self._drawn[at].edges[0] // self._samples

    def _draw(self) -> None:
        learner, lease = self._runtime_now().context, self._lease
        if learner.island is not None and threading.get_ident() != self._thread_id:
            raise RuntimeError(
                "the ranks of an island agree on leased data through a collective; expected the loop over the loader "
                "on the thread that called resume(), got another. Prefetch with num_workers="
            )
        news = (lease.draw(learner).edges, lease.read.edges, lease.refusal) if lease else ([], [], "")
        drawn, read, refusal = learner.of_leader(lambda: news)
        if refusal:
            raise ValueError(f"the syncer leases no data to '{learner.learner_id}': {refusal}")
        portion, self._read = Spans(drawn), Spans(read)
        while step := portion.lowest(self._step):
            self._drawn.append(step)
            portion -= step

    def _order_of(self, epoch: int) -> torch.Tensor:
        """Fixed shares have the same order. Two epochs are kept, because they overlap where one ends."""
        if epoch not in self._orders:
            self._orders = dict(list(self._orders.items())[-1:])
            generator = torch.Generator().manual_seed(self._seed + epoch)
            self._orders[epoch] = torch.randperm(self._samples, generator=generator, device="cpu")
        return self._orders[epoch]
