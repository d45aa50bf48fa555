"""Real loaders on the real cores in simulated time. The learners train a CountingModel for one epoch or to a budget."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from itertools import chain, repeat
from operator import itemgetter
from types import SimpleNamespace
from typing import Any

import pytest
from counting import CountingModel, counts_in
from torch import Tensor

from diloco._lab.native import _C_lab
from diloco._learner.data.lease_client import LeaseClient
from diloco._learner.parts.ranks import Ranks
from diloco._learner.parts.session import Session
from diloco.data import ShareLoader
from diloco.sim import LearnerSpec, VirtualCluster

SYNC = 8  # steps, of which the first learner makes one in a second


class _Client(LeaseClient):
    """Its requests are answered at once, or not at all."""

    def __init__(self, learner: Any, dataset: dict[str, Any]) -> None:
        super().__init__(learner, dataset)
        self._lease = learner.lease

    def ask(self, request: dict[str, Any]) -> None:
        self._reply = Future()
        if reply := self._lease(self.dataset | request):
            self._reply.set_result((reply, self))
        else:
            self._reply.set_exception(ConnectionError("no answer"))

    def _report(self, report: dict[str, Any], connection: object) -> bool:
        return bool(self._lease(self.dataset | report | self.journal.report()))


class _Incarnation(Session):
    """The session of a simulated learner."""

    def __init__(self, run: CountedRun, index: int) -> None:
        super().__init__(Ranks(), "tcp://simulated:1")
        cores, self.learner_id = run.cluster.cluster, str(index)
        self.native = SimpleNamespace(stats=lambda: cores.stats(index), incarnation=lambda: 0)
        self.native.standing = lambda: itemgetter("state", "tokens", "reconnects")(cores.stats(index))
        self.lease = lambda request: cores.lease(index, request) if run.answers else None
        self.budget = lambda: (cores.stats(index)["run_tokens"], run.budget)
        self.warn = lambda code, text: run.warnings.append(text)
        self.batches: Any = None
        self.is_done = False


class CountedRun:
    """A sample counts one token. A learner that has left its loop makes steps without tokens, until all is merged."""

    def __init__(
        self,
        patch: pytest.MonkeyPatch,
        loader: Callable[[int], ShareLoader],
        samples: int,
        learners: int = 3,
        **options: Any,
    ) -> None:
        patch.setattr("diloco._learner.data.source.LeaseClient", _Client)
        patch.setattr("diloco._learner.data.lease.time", SimpleNamespace(monotonic=lambda: self.cluster.now))
        self._loader, self.budget = loader, options.get("max_tokens", 0)
        self.shards = options.pop("shards", 1)
        patch.setattr(_C_lab, "VirtualCluster", partial(_C_lab.VirtualCluster, shards=self.shards))
        self.answers = True  # whether requests about data reach the syncer
        self.spoils: Callable[[int, list[int]], bool] = lambda index, samples: False
        self.visits, self.warnings = Counter[int](), list[str]()
        self._current: dict[int, _Incarnation] = {}
        self.cluster = VirtualCluster(
            [LearnerSpec(str(index), step_s=1 + index / 4) for index in range(learners)],
            model=lambda _: CountingModel(samples),
            begin=lambda index, _: self._current.update({index: _Incarnation(self, index)}),
            step=self._step,
            preset=options.pop("preset", "none"),
            **{"sync_every": SYNC, "num_fragments": 4, "merge": "mean", "wire_dtype": "f32"} | options,
        )

    def wait(self, seconds: float) -> None:
        self.cluster.run_until(self.cluster.now + seconds)

    def finish(self) -> Tensor:
        """Runs until all learners have left their loops, and returns the counts in the final weights."""
        self.wait(SYNC)
        while not all(learner.is_done for index, learner in self._current.items() if self.cluster.alive(index)):
            assert self.cluster.now < 5000, "the run does not end"
            self.wait(SYNC)
        self.wait(4 * SYNC)
        return counts_in(self.cluster.global_parameters())

    def _step(self, index: int, model: CountingModel) -> int:
        learner = self._current[index]
        if learner.batches is None:
            if learner.native.stats()["adoptions"] < len(model):
                return 0
            loader = self._loader(index)
            loader._attach(learner, 0, {})
            learner.batches = chain.from_iterable(repeat(loader) if self.budget else [loader] * (1 - loader.epoch))
        if learner.is_done or 0 < self.budget <= learner.budget()[0] or (batch := next(learner.batches, None)) is None:
            learner.is_done = True
            learner.readers.close()
            return 0
        samples = batch.tolist()
        model.train_on(samples, [self.visits[sample] for sample in samples])
        self.visits.update(samples)
        if self.spoils(index, samples):
            for counts in model.values():
                counts.data.fill_(float("nan"))
        learner.readers.after_step()
        return len(samples)
