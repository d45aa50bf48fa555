"""Times each step twice in one process, on two equal models: with a wrapped optimizer and with a bare one."""

from __future__ import annotations

import copy
import time
from collections.abc import Iterable, Iterator

from torch import Tensor, nn

import diloco
from diloco._lab.workload.model import loss_of
from diloco._lab.workload.timed import TimedAdamW, step_optimizer


class Pair:
    def __init__(self, model: nn.Module, lr: float, *, reports_loss: bool = False) -> None:
        self._reports_loss = reports_loss
        self._models = model, copy.deepcopy(model)
        self._inners = [TimedAdamW(one.parameters(), lr=lr) for one in self._models]

    def join(self, syncer: str | None = None, learner_id: str | None = None) -> diloco.DiLoCoOptimizer:
        """Wraps the first optimizer. Call it before steps(), and close the result."""
        self._wrapped = diloco.DiLoCoOptimizer(self._inners[0], self._models[0], syncer=syncer, learner_id=learner_id)
        return self._wrapped

    def steps(self, batches: Iterable[tuple[Tensor, Tensor]]) -> Iterator[tuple[float, float, float]]:
        """Yields the seconds of the wrapped step, of the bare step, and inside the wrapper."""
        for count, batch in enumerate(batches):
            # The order alternates, so that the machine's drift cancels in the differences.
            took = {which: self._timed_step(which, *batch) for which in ((1, 0) if count % 2 else (0, 1))}
            yield took[0][0], took[1][0], took[0][1]

    def _timed_step(self, which: int, inputs: Tensor, targets: Tensor) -> tuple[float, float]:
        optimizer = (self._wrapped, self._inners[1])[which]
        start = time.perf_counter()
        loss = loss_of(self._models[which], inputs, targets)
        optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        inside = step_optimizer(optimizer, self._inners[which], inputs.numel())
        if self._reports_loss and which == 0:
            began = time.perf_counter()
            self._wrapped.report_loss(loss)
            inside += time.perf_counter() - began
        return time.perf_counter() - start, inside
