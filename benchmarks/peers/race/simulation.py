"""The rivals' arithmetic in one process of plain torch, without links or sleeping, on the batches of the race."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

import torch

from benchmarks.peers.race.inner import Inner, Weights, fragment_names, held_out_loss, outer_optimizer
from benchmarks.peers.race.rules import COMMUNICATION_SHARE, CONSTANT, LEARNERS, SEED, Adam, Torchft

# torchft reduces f32, twice the bytes of DDP's bf16 all-reduce, whose duration the link rate is chosen to fix.
F32_ALL_REDUCE_STEPS = 2 * COMMUNICATION_SHARE / (1 - COMMUNICATION_SHARE)


def ddp_loss(lr: float, steps: int, decay: bool = False, seed: int = SEED, count: int = LEARNERS) -> float:
    """The held-out loss after `steps`. With `decay` the rate follows the task's cosine, which ends at that step."""
    learners = [Inner(rank, lr, seed, adam=Adam.decaying(steps) if decay else CONSTANT) for rank in range(count)]
    first = learners[0]
    for _ in range(steps):
        first.prepare(first.model(torch.cat([one.batch() for one in learners])))
        first.optimizer.step()
    return held_out_loss(first.model.state_dict())


def torchft_weights(settings: Torchft, adam: Adam = CONSTANT, count: int = LEARNERS) -> Iterator[Weights]:
    """Yields the global weights after each step of torchft's (Streaming) DiLoCo. They are updated in place."""
    learners = [Inner(rank, settings.lr, adam=adam) for rank in range(count)]
    local = [one.model.state_dict() for one in learners]
    weights = {name: tensor.clone() for name, tensor in local[0].items()}
    fragments = fragment_names(learners[0].model, settings.fragments)
    outers = [outer_optimizer([weights[n] for n in names], settings.outer_lr, settings.momentum) for names in fragments]
    period = settings.sync_every // settings.fragments
    while True:
        for names, outer in zip(fragments, outers, strict=True):
            for step in range(1, period + 1):
                for one in learners:
                    one.prepare(one.model(one.batch()))
                    one.optimizer.step()
                if step == period - settings.delay:
                    for name in names:
                        weights[name].grad = weights[name] - torch.stack([own[name] for own in local]).mean(0)
                if step == period:
                    outer.step()
                    for own in local:
                        for name in names:
                            own[name].lerp_(weights[name], 1 - settings.alpha)
                yield weights


def torchft_loss(settings: Torchft, adam: Adam, count: int = LEARNERS) -> float:
    """Returns the held-out loss at the end of the decay."""
    return held_out_loss(next(islice(torchft_weights(settings, adam, count), int(adam.decay_steps) - 1, None)))


def torchft_step_cost(settings: Torchft, slowdown: int) -> float:
    """A step's mean wall time in steps of a fast learner: the slowest learner's compute and the exposed transfer."""
    exposed = max(0.0, F32_ALL_REDUCE_STEPS - settings.fragments * settings.delay * slowdown)
    return slowdown + exposed / settings.sync_every
