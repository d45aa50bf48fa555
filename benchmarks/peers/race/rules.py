"""The conditions that are the same for all contestants, and each contestant's own settings."""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
TORCHFT = ROOT / "build" / "peers" / "bin"
TORCHFT_HEARTBEAT_TIMEOUT_S = 2  # with a kill. A heartbeat may wait for half of that in the queue of a link.

LEARNERS = 4
DECAYS = {"decay": LEARNERS, "eight": 8, "slow": 8}  # the scenarios with a decaying rate, and their learners
SLOW_MODEL_STEPS = 64  # that the model needs in bf16 over the links of the scenario "slow"
VICTIM = LEARNERS - 1  # the rank that is slowed down or killed
SEED = 0  # of the search and the plot
SEEDS = (SEED, 1, 2)
COMMUNICATION_SHARE = 0.9  # of DDP's wall time with equal learners
REFERENCE_STEPS = 600  # The target is DDP's loss after this many steps.
MOST_STEPS = 4 * REFERENCE_STEPS
LENGTH_STEPS, SLOW_LENGTH_STEPS = 96, 480  # The lengths of runs with a decaying rate differ by this.
MOST_LENGTHS = 25
STEP_S = 0.07
KILL_STEP = 192  # Every interval that the search tries divides it, so each rival has just completed a sync.
DOWN_S = 5.0  # from the kill until the new process begins to connect
SLOWDOWNS = {"equal": 1, "straggler": 2}  # the victim's step time over that of the others
SCENARIOS = dict.fromkeys([*SLOWDOWNS, "kill", *DECAYS], "equal") | {"straggler": "straggler"}  # to keys of SLOWDOWNS
CONTESTANTS = ("ours", "torchft", "by_hand", "ddp")
ENTRIES = dict.fromkeys(SCENARIOS, CONTESTANTS) | dict.fromkeys(DECAYS, ("ours", "torchft"))
PRESET = "auto"
DEFAULT_LR = 6e-3  # The search for torchft's settings starts here.
Record = dict[str, Any]  # a part of the JSON file of results


@dataclass(frozen=True)
class Adam:
    """The settings of the inner optimizer that all contestants share."""

    decay_steps: float = math.inf
    beta2: float = 0.95

    @classmethod
    def decaying(cls, steps: int) -> Adam:
        return cls(steps, 0.999)


CONSTANT = Adam()


@dataclass(frozen=True)
class Torchft:
    """The arguments of torchft's DiLoCo and of its outer optimizer, which is SGD with Nesterov momentum."""

    lr: float = DEFAULT_LR
    outer_lr: float = 0.7
    momentum: float = 0.7
    sync_every: int = 32
    fragments: int = 1
    delay: int = 0  # fragment_sync_delay
    alpha: float = 0.0  # fragment_update_alpha


@dataclass(frozen=True)
class Heat:
    """One run of one contestant."""

    contestant: str
    scenario: str
    rate_mbit: float
    steps: int  # The heat ends after this step of learner 0, unless it reaches its target earlier.
    lr: float = DEFAULT_LR
    torchft: Torchft | None = None  # also for the loop by hand, which is the case of one fragment and no delay
    step_s: float = STEP_S
    save_every: int = 16  # steps of learner 0 between two saved copies of the global weights
    seed: int = SEED
    kill_step: int | None = None
    down_s: float = DOWN_S

    @property
    def learners(self) -> int:
        return DECAYS.get(self.scenario, LEARNERS)

    @property
    def fewest_learners(self) -> int:
        return self.learners - 1 if self.kill_step else self.learners

    @property
    def decays(self) -> bool:
        return self.scenario in DECAYS

    @property
    def is_whole(self) -> bool:
        """Whether the clock runs from the launch to the saved model, and not only during the steps."""
        return self.scenario == "slow"

    @property
    def length_steps(self) -> int:
        return SLOW_LENGTH_STEPS if self.scenario == "slow" else LENGTH_STEPS

    def slowdown(self, rank: int) -> int:
        return SLOWDOWNS[SCENARIOS[self.scenario]] if rank == VICTIM else 1
