"""What a virtual cluster is made of, and what it tells."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True)
class LearnerSpec:
    """One learner. `target` is where its data pulls every parameter in a cluster without a model.

    `delay_s` (one way) and `bytes_per_s` (in each direction; 0 is unlimited) give it a link of its own. With None it
    has the cluster's value. `up_bytes_per_s` gives its uplink another rate. `pauses` are (start, end) times between
    which it makes no steps and stays connected.
    """

    id: str
    step_s: float = 1.0
    start_s: float = 0.0
    tokens_per_step: int = 100
    jitter: float = 0.0  # a step takes step_s * (1 + uniform(-jitter, jitter))
    target: float = 1.0
    pauses: tuple[tuple[float, float], ...] = ()
    delay_s: float | None = None
    bytes_per_s: float | None = None
    up_bytes_per_s: float | None = None


@dataclass(frozen=True)
class Member:
    """A merged contribution: tokens [start, end) of one incarnation of a learner."""

    learner: str
    incarnation: int
    start: int
    end: int
    steps: int
    weight: float


@dataclass(frozen=True)
class Merge:
    """One merged round."""

    fragment: int
    version: tuple[int, int]
    at: float
    clock: int  # T_K when the round opened
    reason: str  # why it closed
    delta_norm: float  # of the merged outer gradient
    syncer_incarnation: int
    lost: bool  # a later incarnation of the syncer went on without this version
    members: tuple[Member, ...]
    share: float = 1.0  # of a whole step: below 1 if the round lacked learners that were expected


@dataclass
class Ledger:
    """Sums a learner's tokens over its incarnations and fragments, so that merged + discarded + open = processed.

    `open` is what may still be merged, on the way or waiting; after a death that is `lost`, unless it was merged later.
    """

    processed: int = 0
    merged: int = 0
    discarded: dict[str, int] = field(default_factory=dict)
    open: int = 0

    @property
    def merged_fraction(self) -> float:
        return self.merged / self.processed if self.processed else 0.0
