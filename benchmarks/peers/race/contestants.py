"""How each contestant connects, makes a paced step, and exposes its global weights."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook

import diloco
from benchmarks.peers.by_hand import OuterLoop
from benchmarks.peers.race.inner import WORKLOAD, Inner, Weights, fragment_names, outer_optimizer
from benchmarks.peers.race.pace import Pace
from benchmarks.peers.race.rules import LEARNERS, Heat, Record
from benchmarks.quality.task import CONTEXT


@dataclass(frozen=True)
class Slot:
    """One learner's place in a heat."""

    rank: int
    address: str  # of its own host
    meeting: str  # the syncer, the lighthouse, or the URL of Gloo's rendezvous
    restarted: bool


class Contestant(ABC):
    """A heat ends by killing its processes."""

    LIBRARY = "torch.distributed"  # It is imported before the clock starts.
    SURVIVES = False  # whether the other learners can go on when one dies

    @abstractmethod
    def step(self) -> None: ...

    @abstractmethod
    def global_weights(self) -> Weights: ...

    @abstractmethod
    def merged(self) -> bool:
        """Becomes true with the step after which the global weights first have work of this process."""

    def connect(self) -> None:  # noqa: B027
        """Is called once all learners exist, before the clock starts."""

    def finish(self) -> None:  # noqa: B027
        """Returns once the global weights hold the work of all steps."""

    def state_dict(self) -> Record:
        """What a checkpoint needs besides the state of Inner."""
        return {}

    def load_state_dict(self, state: Record) -> None:  # noqa: B027
        """Takes what state_dict() gave."""


def join_gloo(slot: Slot) -> None:
    dist.init_process_group("gloo", slot.meeting, timedelta(seconds=60), world_size=LEARNERS, rank=slot.rank)


class Ours(Contestant):
    LIBRARY, SURVIVES = "diloco.optimizer", True

    def __init__(self, heat: Heat, slot: Slot, inner: Inner, pace: Pace) -> None:
        self._inner, self._pace = inner, pace
        inner.optimizer.register_step_post_hook(lambda *_: pace.hold())
        self._optimizer = diloco.DiLoCoOptimizer(
            inner.optimizer,
            inner.model,
            slot.meeting,
            learner_id=f"learner-{slot.rank}",
            tokens=lambda: WORKLOAD.batch * CONTEXT,
            join_timeout_s=60,
        )

    def step(self) -> None:
        self._inner.prepare(self._inner.model(self._inner.batch()))
        self._optimizer.step()
        self._pace.resume()

    def finish(self) -> None:
        self._optimizer.close(finish=True)

    def global_weights(self) -> Weights:
        learner = self._optimizer.learner
        return self._inner.model.state_dict() if learner.closed else learner.anchor_state_dict()

    def merged(self) -> bool:
        return self._optimizer.stats()["contributions_merged"] > 0


class Ddp(Contestant):
    """The model fills less than one bucket, so the all-reduce begins when the backward pass has ended."""

    def __init__(self, heat: Heat, slot: Slot, inner: Inner, pace: Pace) -> None:
        join_gloo(slot)
        self._inner = inner
        self._model = nn.parallel.DistributedDataParallel(inner.model, init_sync=False)

        def resume(reduced: Any) -> Any:
            pace.resume()
            return reduced.value()

        def hook(state, bucket):  # DDP rejects the annotations as strings.
            pace.hold()
            return bf16_compress_hook(state, bucket).then(resume)

        self._model.register_comm_hook(None, hook)

    def step(self) -> None:
        self._inner.prepare(self._model(self._inner.batch()))
        self._inner.optimizer.step()

    def global_weights(self) -> Weights:
        return self._inner.model.state_dict()

    def merged(self) -> bool:
        return True


class ByHand(Contestant):
    def __init__(self, heat: Heat, slot: Slot, inner: Inner, pace: Pace) -> None:
        settings = heat.torchft
        assert settings is not None
        join_gloo(slot)
        self._inner, self._pace, self._sync_every = inner, pace, settings.sync_every
        self._outer = OuterLoop(inner.model, settings.outer_lr, settings.momentum)

    def step(self) -> None:
        self._inner.prepare(self._inner.model(self._inner.batch()))
        self._inner.optimizer.step()
        self._pace.hold()
        if self._inner.steps % self._sync_every == 0:
            self._outer.sync()
        self._pace.resume()

    def global_weights(self) -> Weights:
        assert self.merged(), "the model holds the global weights only right after a sync"
        return self._inner.model.state_dict()

    def merged(self) -> bool:
        return self._inner.steps % self._sync_every == 0

    def state_dict(self) -> Record:
        assert self.merged(), "a checkpoint between two syncs would also need the anchor"
        return self._outer.optimizer.state_dict()

    def load_state_dict(self, state: Record) -> None:
        self._outer.optimizer.load_state_dict(state)


class WithTorchft(Contestant):
    LIBRARY, SURVIVES = "torchft.local_sgd", True

    def __init__(self, heat: Heat, slot: Slot, inner: Inner, pace: Pace) -> None:
        from torchft.local_sgd import DiLoCo  # Only the environment that setup.sh makes has torchft.

        from benchmarks.peers.torchft_manager import manager_and_store

        settings = heat.torchft
        assert settings is not None
        self._inner, self._pace, self._learners = inner, pace, heat.learners
        self._names = fragment_names(inner.model, settings.fragments)
        fragments = [nn.ParameterList(map(inner.model.get_parameter, names)) for names in self._names]
        outers = [outer_optimizer(list(one), settings.outer_lr, settings.momentum) for one in fragments]
        parts = {"model": inner.model}  # The checkpoint has the inner moments, so nobody waits for their transfer.
        manager, self._store = manager_and_store(
            slot.rank, slot.meeting, slot.address, parts, min_replica_size=heat.fewest_learners, init_sync=False
        )
        inner.optimizer.register_step_post_hook(lambda *_: pace.hold())  # It runs before the hook that DiLoCo adds.
        self._manager = manager
        self._diloco = DiLoCo(
            manager,
            fragments,
            inner.optimizer,
            outers,
            sync_every=settings.sync_every,
            use_bucketization=True,
            fragment_sync_delay=settings.delay,
            fragment_update_alpha=settings.alpha,
        )
        self._diloco.__enter__()

    def connect(self) -> None:
        self._manager.start_quorum()

    def merged(self) -> bool:
        return self._diloco._local_step == 0 and self._manager.num_participants() == self._learners

    def step(self) -> None:
        self._inner.prepare(self._inner.model(self._inner.batch()))
        self._inner.optimizer.step()
        self._pace.resume()
        if error := self._manager.errored():
            raise RuntimeError("torchft dropped a sync, so this run would not show it at its best") from error

    def global_weights(self) -> Weights:
        return {
            name: tensor
            for names, fragment in zip(self._names, self._diloco._fragments, strict=True)
            for name, tensor in zip(names, fragment.original_parameters.values(), strict=True)
        }


KINDS = {"ours": Ours, "ddp": Ddp, "by_hand": ByHand, "torchft": WithTorchft}
