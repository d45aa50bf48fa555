"""Plain data of one demo run: what `run` collects and what `checks`, `report` and `picture` read.

Times `t` are seconds since the start of the run (the parent's monotonic clock).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class DataParallelConfig:
    """Tells the process of the data-parallel baseline what to do, as JSON."""

    streams: list[tuple[int, int]]  # shard and data seed of each learner process
    order: list[int]  # for each batch that the learners processed, the index of its stream
    steps: int
    model_seed: int
    progress: str  # file: one JSON line a step
    weights: str  # directory for copies of the weights


@dataclass(frozen=True)
class Step:
    """Records one inner step. `inside_s` is spent in DiLoCo, and `gap_s` runs from the end of the step before."""

    t: float
    step: int
    tokens: int
    busy_s: float
    inside_s: float
    gap_s: float


@dataclass
class ProcessRecord:
    """One process of a learner."""

    learner: str
    pid: int
    started_s: float
    slowdown: float
    joined_s: float | None = None
    ended_s: float | None = None
    incarnation: str = ""
    steps: list[Step] = field(default_factory=list)


@dataclass(frozen=True)
class RoundMember:
    learner: str
    incarnation: str
    tokens: int


@dataclass(frozen=True)
class Round:
    """One merge, from the event log."""

    t: float
    fragment: int
    members: tuple[RoundMember, ...]


@dataclass(frozen=True)
class KillRecord:
    learner: str
    pid: int
    signal: int
    at_s: float
    back_at_s: float
    back_incarnation: str = ""
    merged_again_at_s: float | None = None


@dataclass(frozen=True)
class LossPoint:
    """Records the held-out loss of a copy of the weights, with the learner's clock and all learners' tokens."""

    t: float
    step: int
    tokens: int
    loss: float


@dataclass
class Losses:
    start: float = math.nan
    end: float = math.nan
    alone: float = math.nan
    data_parallel: float = math.nan
    curve: list[LossPoint] = field(default_factory=list)
    alone_curve: list[LossPoint] = field(default_factory=list)
    data_parallel_curve: list[LossPoint] = field(default_factory=list)


@dataclass(frozen=True)
class Paired:
    """Holds the seconds of paired steps, one learner wrapped and one bare, taken in turn on the same machine."""

    wrapped_s: tuple[float, ...] = ()
    bare_s: tuple[float, ...] = ()
    inside_s: tuple[float, ...] = ()
    free_steps: int = 0  # that the wrapped one then made while its syncer was stopped


@dataclass
class DemoRecord:
    """Everything about one run."""

    seed: int
    steps: int
    fragments: int = 0
    reference: str = ""  # the fastest learner
    processes: list[ProcessRecord] = field(default_factory=list)
    rounds: list[Round] = field(default_factory=list)
    kill: KillRecord | None = None
    losses: Losses = field(default_factory=Losses)
    audit: dict[str, Any] = field(default_factory=dict)
    paired: Paired = field(default_factory=Paired)
    status: dict[str, Any] = field(default_factory=dict)
    alone_steps: int = 0
    data_parallel_steps: int = 0
    data_parallel_tokens: int = 0
    trained_s: float = 0.0
    wall_s: float = 0.0

    def learners(self) -> list[str]:
        return sorted({process.learner for process in self.processes})

    def processes_of(self, learner: str) -> list[ProcessRecord]:
        return [process for process in self.processes if process.learner == learner]

    def steps_of(self, learner: str) -> list[Step]:
        return [step for process in self.processes_of(learner) for step in process.steps]

    def tokens(self, until: float = math.inf) -> int:
        """Returns the tokens that all learners together had processed by then, merged or not."""
        return sum(
            max((step.tokens for step in process.steps if step.t <= until), default=0) for process in self.processes
        )

    def rounds_with(self, incarnation: str) -> list[Round]:
        return [one for one in self.rounds if any(member.incarnation == incarnation for member in one.members)]

    def fragments_with(self, process: ProcessRecord, start: float, end: float = math.inf) -> int:
        """Returns into how many fragments this process was merged between two times."""
        return len({one.fragment for one in self.rounds_with(process.incarnation) if start <= one.t < end})

    def batch_order(self) -> list[int]:
        """Returns the index in `processes` of the process that made each step, in the order of time."""
        made = sorted((step.t, index) for index, process in enumerate(self.processes) for step in process.steps)
        return [index for _, index in made]
