"""Finds the target loss and the rivals' best settings in simulation, and records every trial."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from functools import partial

from benchmarks.peers.race.curves import time_to_target
from benchmarks.peers.race.inner import held_out_loss
from benchmarks.peers.race.rules import (
    DECAYS,
    DEFAULT_LR,
    MOST_STEPS,
    REFERENCE_STEPS,
    SLOWDOWNS,
    Adam,
    Record,
    Torchft,
)
from benchmarks.peers.race.simulation import (
    F32_ALL_REDUCE_STEPS,
    ddp_loss,
    torchft_loss,
    torchft_step_cost,
    torchft_weights,
)

RATES = (3e-3, 4.5e-3, 6e-3, 9e-3, 12e-3)
DECAYED_TRIAL_STEPS = {"decay": 864, "eight": 1440, "slow": 3840}  # the length of each trial of torchft's settings


def lowest(trials: list[Record]) -> Record:
    return min(trials, key=lambda trial: trial["loss"])


def search_ddp() -> Record:
    """The target is the lowest loss that a constant rate reaches."""
    constant = [{"lr": lr, "loss": ddp_loss(lr, REFERENCE_STEPS)} for lr in RATES]
    best = lowest(constant)
    return {"target": best["loss"], "lr": best["lr"], "constant": constant}


def cost(trial: Record, scenario: str) -> float:
    """The predicted time to the target, in steps of a fast learner."""
    steps = math.inf if trial["steps"] is None else trial["steps"]
    return steps * torchft_step_cost(Torchft(**trial["settings"]), SLOWDOWNS[scenario])


def best_trial(trials: list[Record], scenario: str) -> Record:
    return min(trials, key=lambda trial: (cost(trial, scenario), trial["loss"]))


def trials_for(contestant: str, trials: list[Record]) -> list[Record]:
    """The loop by hand has torchft's arithmetic with one fragment, no delay and no mixing."""
    plain = {"fragments": 1, "delay": 0, "alpha": 0.0}
    return [trial for trial in trials if contestant == "torchft" or plain.items() <= trial["settings"].items()]


def run_trial(settings: Torchft, target: float, earlier: list[Record]) -> Record:
    """Trains to the target, but stops once the trial can no longer be the best in either scenario."""
    limit = max(
        min((cost(trial, scenario) for trial in earlier), default=math.inf) / torchft_step_cost(settings, slowdown)
        for scenario, slowdown in SLOWDOWNS.items()
    )
    every = settings.sync_every * math.ceil(32 / settings.sync_every)
    curve: list[tuple[int, float]] = []
    for step, weights in enumerate(torchft_weights(settings), 1):
        if step % every == 0 and step >= min(limit, REFERENCE_STEPS) - every:
            curve.append((step, held_out_loss(weights)))
            if curve[-1][1] <= target or step >= min(limit, MOST_STEPS):
                break
    stopped, loss = curve[-1]
    return {"settings": asdict(settings), "steps": time_to_target(curve, target), "stopped": stopped, "loss": loss}


def outer_rules(best: Torchft) -> Iterator[Torchft]:
    for outer_lr, momentum in ((0.7, 0.7), (0.7, 0.9), (0.4, 0.9), (1.0, 0.5), (1.0, 0.7), (0.7, 0.8)):
        yield replace(best, outer_lr=outer_lr, momentum=momentum)


def nearby_outer_rules(best: Torchft) -> Iterator[Torchft]:
    for outer_lr, momentum in ((0.7, 0.8), (1.0, 0.8)):
        yield replace(best, outer_lr=outer_lr, momentum=momentum)


def inner_rates(best: Torchft) -> Iterator[Torchft]:
    for lr in (3e-3, 4.5e-3, 9e-3):
        yield replace(best, lr=lr)


def hidden(settings: Torchft, scenario: str) -> Torchft:
    """These settings with the shortest delay that hides the transfer, or with the longest that torchft allows."""
    needed = math.ceil(round(F32_ALL_REDUCE_STEPS / settings.fragments / SLOWDOWNS[scenario], 6))
    return replace(settings, delay=min(needed, settings.sync_every // settings.fragments - 1))


def streams(best: Torchft) -> Iterator[Torchft]:
    for fragments in (4, 8):
        for scenario in SLOWDOWNS:
            yield hidden(replace(best, fragments=fragments, alpha=0.5), scenario)


def intervals(best: Torchft) -> Iterator[Torchft]:
    for sync_every, fragments in ((12, 2), (16, 4), (24, 4), (48, 4)):
        yield hidden(replace(best, sync_every=sync_every, fragments=fragments), "straggler")


def mixes(best: Torchft) -> Iterator[Torchft]:
    for alpha in (0.0, 0.25):
        yield replace(best, alpha=alpha)


def for_equal_learners(best: Torchft) -> Iterator[Torchft]:
    """Equal learners need a delay of twice as many steps to hide the same transfer."""
    yield hidden(replace(best, sync_every=24, fragments=4), "equal")


def around_outer_rule(best: Torchft) -> Iterator[Torchft]:
    """The best outer rule so far may lie at the edge of those that were tried."""
    for on_rate, on_memory in ((0.7, 1.0), (1.4, 1.0), (1.0, 0.7), (0.7, 1.4)):
        momentum = 1 - (1 - best.momentum) / on_memory
        yield replace(best, outer_lr=round(on_rate * best.outer_lr, 2), momentum=round(momentum, 2))


COARSE_AXES = (*(outer_rules, streams) * 2, intervals, nearby_outer_rules, inner_rates, mixes, for_equal_learners)
AXES = (*COARSE_AXES, around_outer_rule, for_equal_learners)


def search_torchft(target: float, trials: list[Record], added: Callable[[], None]) -> None:
    """A coordinate search around the best trial with a straggler. It calls `added` after appending to `trials`."""
    for axis in AXES:
        for settings in axis(Torchft(**best_trial(trials, "straggler")["settings"]) if trials else Torchft()):
            if all(trial["settings"] != asdict(settings) for trial in trials):
                trials.append(run_trial(settings, target, trials))
                added()


def neighbours(best: Torchft) -> Iterator[Torchft]:
    for factor in (1.5, 1 / 1.5):
        yield replace(best, lr=round(factor * best.lr, 5))
        yield replace(best, outer_lr=round(factor * best.outer_lr, 2))
        yield replace(best, momentum=round(1 - factor * (1 - best.momentum), 2))


def descend(start: Torchft, loss_of: Callable[[Torchft], float]) -> list[Record]:
    """Moves to better neighbours until there is none, and returns all trials."""
    losses, best = {start: loss_of(start)}, start
    while untried := next((one for one in neighbours(best) if one not in losses), None):
        losses[untried] = loss_of(untried)
        best = min(best, untried, key=losses.__getitem__)
    return [{"settings": asdict(settings), "loss": loss} for settings, loss in losses.items()]


def search_decay(start: Torchft, scenario: str) -> Record:
    """Tunes the rivals again for a decaying rate. torchft has the interval and the delay that suit the link."""
    count = DECAYS[scenario]
    if scenario == "slow":  # The ring takes 224 steps for the model in f32, so a shorter interval would only wait.
        start = replace(start, sync_every=240, delay=59)
    ddp = [{"lr": lr, "loss": ddp_loss(lr, REFERENCE_STEPS, decay=True, count=count)} for lr in RATES[1:]]
    loss_of = partial(torchft_loss, adam=Adam.decaying(DECAYED_TRIAL_STEPS[scenario]), count=count)
    return {"ddp": ddp, "torchft": descend(start, loss_of)}


def everything() -> Record:
    ddp, trials = search_ddp(), []
    search_torchft(ddp["target"], trials, lambda: print(f"A trial of torchft gave {trials[-1]}.", flush=True))
    found: Record = {"ddp": ddp, "torchft": trials}
    start = replace(Torchft(**best_trial(trials, "equal")["settings"]), lr=DEFAULT_LR)
    for scenario in DECAYS:  # Each search begins where the one before has ended.
        found[scenario] = search_decay(start, scenario)
        start = Torchft(**lowest(found[scenario]["torchft"])["settings"])
    return found
