"""The script of a run: which fault hits whom and when, drawn from a seed and the paper's failure model."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace

from diloco._lab.simulate.parameters import value

SYNCER = "syncer"
NETWORK_FAULTS = ("loss", "delay", "partition")
SILENCES = ("silent_up", "silent_down")  # of one bulk connection, towards the syncer or the learner
FINITE_FAULTS = ("flip", "scramble")  # of one weight of a learner, or of all
KILLS_PER_OTHER_FAULT = 25  # of each kind
OTHER_FAULT_S = (1.0, 3.0)  # on both sides of the job's heartbeat timeout
JOINING_S = 0.05  # a learner that is killed twice lives at most so long in between


@dataclass(frozen=True)
class FailureModel:
    """Holds the five parameters of Decoupled DiLoCo's chaos experiments, of which the fourth is two times.

    They are in the fleet's seconds, and `speedup` of those pass in a second of the run. Raises ValueError for an
    impossible value.
    """

    mtbi_chip_s: float = value("mtbi_chip_s")
    chips: int = 1_200_000
    speed_variance: float = value("jitter")
    downscale_s: float = value("downscale_s")
    upscale_s: float = value("upscale_s")
    repair_s: float = value("repair_s")
    speedup: float = 25.0

    def __post_init__(self) -> None:
        for name, number in asdict(self).items():
            if name == "speed_variance":
                possible, expected = 0 <= number < 1, "at least 0 and below 1"
            else:
                possible, expected = 0 < number < math.inf, "a finite number above 0"
            if not possible:
                raise ValueError(f"--{name.replace('_', '-')} must be {expected}, got {number}")

    @property
    def gap_s(self) -> float:
        """Mean time between two kills, in seconds of the run."""
        return self.mtbi_chip_s / self.chips / self.speedup


@dataclass(frozen=True, order=True)
class Fault:
    at_s: float  # not before so many seconds of the run
    kind: str  # see the tables at the end of faults.py
    target: str  # a learner's id, or SYNCER
    lasts_s: float  # at least; of a kill: until the process is started again
    again_s: float | None = None  # of a learner's kill: its successor is killed as well, so long after its start
    shard: int = 0  # of the syncer: the one that is hit


def draw(kills: int, seed: int, model: FailureModel, learners: Sequence[str], shards: int = 1) -> list[Fault]:
    """Draws faults in order of time, with exactly `kills` kills.

    A tenth of them hit the syncer, a tenth hit learners that have only just started, and the rest hit merged learners.
    The kills of the syncer go round its shards, and so do its other faults.
    """
    dice = random.Random(seed)
    horizon_s = kills * model.gap_s
    down_s, up_s = model.downscale_s / model.speedup, model.upscale_s / model.speedup

    def moment() -> float:  # the events of a Poisson process are uniform once their number is given
        return dice.uniform(0.0, horizon_s)

    of_syncer, early = math.ceil(kills / 10), kills // 10
    faults = [Fault(moment(), "kill_on_full_disk" if i % 4 == 1 else "kill", SYNCER, down_s) for i in range(of_syncer)]
    for i in range(kills - of_syncer - early):
        kill = Fault(moment(), "kill", dice.choice(learners), down_s, dice.uniform(0, JOINING_S) if i < early else None)
        faults.append(kill)
        repaired_s = kill.at_s + dice.expovariate(model.speedup / model.repair_s)
        if repaired_s < horizon_s:
            faults.append(Fault(repaired_s, "stop", kill.target, up_s))
    of_each = math.ceil(kills / KILLS_PER_OTHER_FAULT)
    for _ in range(of_each):
        others = [(kind, dice.choice(learners)) for kind in (*NETWORK_FAULTS, "stop")]
        for kind, target in (*others, ("stop", SYNCER), ("full_disk", SYNCER)):
            faults.append(Fault(moment(), kind, target, dice.uniform(*OTHER_FAULT_S)))
        faults.append(Fault(moment(), "nan", dice.choice(learners), 0.0))
    turns = {deadly: itertools.count(dice.randrange(shards)) for deadly in (True, False)}
    for kind in SILENCES * of_each + FINITE_FAULTS * of_each:
        # A stream of its own, since the draws above depend on the number of shards.
        own = random.Random(f"{seed} {len(faults)}")
        faults.append(Fault(own.uniform(0.0, horizon_s), kind, own.choice(learners), 0.0))
    return [
        replace(fault, shard=next(turns[fault.kind.startswith("kill")]) % shards) if fault.target == SYNCER else fault
        for fault in sorted(faults)
    ]
