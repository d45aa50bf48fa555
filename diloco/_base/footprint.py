"""What a launched run needs of host memory and disk, in bytes per parameter, with Adam and `preset = auto`.

The doctor, the launcher, the pods' requests and the sizing guide use these numbers. `diloco bench footprint` checks
those of a learner, a finished run and a snapshot.
"""

from __future__ import annotations

from dataclasses import dataclass

LARGE = 10_000_000  # parameters. From here on a launched run economises, as docs/reference/memory.md describes.
SNAPSHOTS_BYTES = 600 * 10**9  # for all that the launcher keeps by default, with the one that it is writing
MOST_SNAPSHOTS = 7  # that it keeps by default

LEARNER_MEMORY = 14  # at its peak, beside its own training
WEIGHTS, MOMENTS = 4, 8
_OUTER_STATE = {"sgd": 0, "nesterov": 4, "adam": 8, "delayed_nesterov": 8}
_MERGING = 7  # the downlink's shadow, contributions and a running merge
_IN_SNAPSHOT, _ROUNDED_IN_SNAPSHOT = 16, 8  # a learner's moments, unmerged work and sent copies
_SMALL_FILES = 1  # logs, and the fragments that are being replaced


def snapshots_that_fit(size: int) -> int:
    """Returns how many the launcher has on the disk at most, by default. The last stays until it has a successor."""
    return min(MOST_SNAPSHOTS + 1, max(2, SNAPSHOTS_BYTES // max(1, size)))


@dataclass(frozen=True)
class Footprint:
    """The needs of one site, in bytes."""

    parameters: int
    learners: int = 1
    is_joined: bool = False
    outer_optimizer: str = "nesterov"
    is_lockstep: bool = False

    @property
    def version(self) -> int:
        """The global weights with their outer state."""
        return (WEIGHTS + _OUTER_STATE[self.outer_optimizer]) * self.parameters

    @property
    def learner_memory(self) -> int:
        """The peak of one learner, if its ranks divide the model."""
        exact_copies = _IN_SNAPSHOT - _ROUNDED_IN_SNAPSHOT if self.is_lockstep else 0
        return (LEARNER_MEMORY + exact_copies) * self.parameters

    @property
    def syncer_memory(self) -> int:
        """The peak of all shards. The state directory and a snapshot each hold a version while they are written."""
        return 0 if self.is_joined else 3 * self.version + _MERGING * self.parameters

    @property
    def finished_disk(self) -> int:
        """--out at the end of the run, without snapshots and the model's folder."""
        weights = WEIGHTS * self.parameters if self.is_joined else self.version
        return weights + (MOMENTS * self.learners + WEIGHTS + _SMALL_FILES) * self.parameters

    @property
    def disk(self) -> int:
        """The peak of --out without snapshots. It adds older weights, replaced states and the model's folder."""
        older = WEIGHTS * (1 + self.learners) * self.parameters if self.is_joined else self.version
        return self.finished_disk + older + (MOMENTS * self.learners + WEIGHTS) * self.parameters

    @property
    def snapshot(self) -> int:
        each = _ROUNDED_IN_SNAPSHOT if self.parameters >= LARGE and not self.is_lockstep else _IN_SNAPSHOT
        return 0 if self.is_joined else self.version + each * self.learners * self.parameters

    def snapshots(self, kept: int | None = None) -> int:
        """Returns the bytes of those that are kept and of the next."""
        return self.snapshot * (kept + 1 if kept else snapshots_that_fit(self.snapshot))
