"""The conditions that are the same for all contestants, and each contestant's own settings."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

LEARNERS = 4
SEED = 0
COMMUNICATION_SHARE = 0.9  # of DDP's wall time with equal learners
REFERENCE_STEPS = 600  # The target is DDP's loss after this many steps.
STEP_S = 0.07
SLOWDOWNS = {"equal": 1, "straggler": 2}  # by scenario: the last learner's step time over that of the others
CONTESTANTS = ("ours", "torchft", "ddp")
PRESET = "pretrain"
WIRE = "bf16"  # as DDP has it
DEFAULT_LR = 6e-3  # The task's default, which this package runs with.
Record = dict[str, Any]  # a part of the JSON file of results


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
    steps: int  # of learner 0, which is never the straggler
    lr: float = DEFAULT_LR
    torchft: Torchft | None = None
    step_s: float = STEP_S
    save_every: int = 16  # steps of learner 0 between two saved copies of the global weights

    def slowdown(self, rank: int) -> int:
        return SLOWDOWNS[self.scenario] if rank == LEARNERS - 1 else 1

    def steps_of(self, rank: int) -> int:
        """Only this package lets a straggler make fewer steps than the other learners."""
        return self.steps // self.slowdown(rank) if self.contestant == "ours" else self.steps
