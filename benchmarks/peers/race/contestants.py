"""How each contestant connects, makes a paced step, and exposes its global weights."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook

from benchmarks.peers.race.inner import Inner, Weights, fragment_names, outer_optimizer
from benchmarks.peers.race.pace import Pace
from benchmarks.peers.race.rules import LEARNERS, Heat
from benchmarks.quality.task import TOKENS


@dataclass(frozen=True)
class Seat:
    """One learner's place in a heat."""

    rank: int
    address: str  # of its own host
    meeting: str  # the syncer, the lighthouse, or the URL of DDP's rendezvous


class Ours:
    def __init__(self, heat: Heat, seat: Seat, inner: Inner, pace: Pace, stack: ExitStack) -> None:
        import diloco  # Imported here, so that the rivals' processes do not load it.

        self._inner, self._pace = inner, pace
        inner.optimizer.register_step_post_hook(lambda *_: pace.hold())
        self._optimizer = diloco.DiLoCoOptimizer(
            inner.optimizer,
            inner.model,
            seat.meeting,
            learner_id=f"learner-{seat.rank}",
            tokens=lambda: TOKENS,
            join_timeout_s=60,
        )
        stack.enter_context(self._optimizer)

    def step(self) -> None:
        self._inner.prepare(self._inner.model(self._inner.batch()))
        self._optimizer.step()
        self._pace.resume()

    def global_weights(self) -> Weights:
        return self._optimizer.learner.anchor_state_dict()


class Ddp:
    """The model fills less than one bucket, so the all-reduce begins when the backward pass has ended."""

    def __init__(self, heat: Heat, seat: Seat, inner: Inner, pace: Pace, stack: ExitStack) -> None:
        dist.init_process_group("gloo", seat.meeting, timedelta(seconds=60), world_size=LEARNERS, rank=seat.rank)
        stack.callback(dist.destroy_process_group)
        self._inner = inner
        self._model = nn.parallel.DistributedDataParallel(inner.model)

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


class WithTorchft:
    def __init__(self, heat: Heat, seat: Seat, inner: Inner, pace: Pace, stack: ExitStack) -> None:
        from torchft.local_sgd import DiLoCo  # Only the environment that setup.sh makes has torchft.

        from benchmarks.peers.torchft_manager import manager_and_store

        settings = heat.torchft
        assert settings is not None
        self._inner, self._pace = inner, pace
        self._names = fragment_names(inner.model, settings.fragments)
        fragments = [nn.ParameterList(map(inner.model.get_parameter, names)) for names in self._names]
        outers = [outer_optimizer(list(one), settings.outer_lr, settings.momentum) for one in fragments]
        parts = {"model": inner.model, "inner": inner.optimizer}
        manager, self._store = manager_and_store(
            seat.rank, seat.meeting, seat.address, parts, min_replica_size=LEARNERS, init_sync=False
        )
        stack.callback(manager.shutdown, wait=False)
        manager.start_quorum()  # This connects Gloo before the clock starts.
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
        stack.enter_context(self._diloco)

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


KINDS = {"ours": Ours, "ddp": Ddp, "torchft": WithTorchft}
