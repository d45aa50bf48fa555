"""One fleet's failures, divided among any number of learners: the same chips fail at the same times in any grouping.

The rules are those of csrc/diloco/lab/failures.h; there every learner has failures of its own.
"""

from __future__ import annotations

import heapq
import random
from dataclasses import dataclass

from diloco._lab.simulate.parameters import value

WARM_UP = 5.0  # times repair_s before time 0: by then as many slices are away as ever


@dataclass(frozen=True)
class Failure:
    at: float  # may be below 0
    place: float  # in the fleet, [0, 1)
    repair_s: float


def fleet_failures(chips: float, horizon_s: float, seed: int) -> list[Failure]:
    dice = random.Random(seed)
    found: list[Failure] = []
    at = -WARM_UP * value("repair_s")
    while True:
        at += dice.expovariate(chips / value("mtbi_chip_s"))
        if at >= horizon_s:
            return found
        found.append(Failure(at, dice.random(), dice.expovariate(1.0 / value("repair_s"))))


def pauses(failures: list[Failure], learner: int, learners: int, horizon_s: float) -> list[tuple[float, float]]:
    """Lists the times at which the learner stands still to lose slices or take them up again.

    A failure in a stop is part of it.
    """
    own = [one for one in failures if int(one.place * learners) == learner]
    back: list[float] = []
    stops: list[tuple[float, float]] = []
    now, next_failure = -WARM_UP * value("repair_s"), 0
    while True:
        while next_failure < len(own) and own[next_failure].at < now:
            next_failure += 1
        fails = own[next_failure].at if next_failure < len(own) else horizon_s
        returns = back[0] if back else horizon_s
        start = min(fails, returns)
        if start >= horizon_s:
            return stops
        if returns <= fails:
            now = start + value("upscale_s")
        else:
            heapq.heappush(back, start + own[next_failure].repair_s)
            now = start + value("downscale_s")
        while back and back[0] <= now:
            heapq.heappop(back)
        if now > 0.0:
            stops.append((max(0.0, start), min(now, horizon_s)))
