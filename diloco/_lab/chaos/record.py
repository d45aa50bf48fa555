"""What happened in one run, and where its files are."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True)
class Violation:
    invariant: str
    text: str


class Violated(Exception):
    """An invariant is broken in a way that ends the run."""

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(text)
        self.violation = Violation(invariant, text)


@dataclass
class Hit:
    """A fault as it was carried out. Times are seconds of the run."""

    kind: str
    target: str
    pid: int
    phase: str  # of a learner: starting, joined, merged; of the syncer: idle, or of its round: collecting, storing
    at_s: float
    until_s: float
    shard: int | None = None  # of a syncer that has several


@dataclass
class ChaosRecord:
    folder: Path
    hits: list[Hit] = field(default_factory=list)
    violations: list[Violation] = field(default_factory=list)  # seen while it ran
    seconds: float = 0.0
    shards: int = 1
    preset: str | None = None

    @property
    def kills(self) -> list[Hit]:
        return [hit for hit in self.hits if hit.kind == "kill"]

    @property
    def event_logs(self) -> list[Path]:
        if self.shards == 1:
            return [self.folder / "events.jsonl"]
        return [self.folder / f"events-{shard}.jsonl" for shard in range(self.shards)]

    @property
    def ledgers(self) -> Path:
        return self.folder / "ledgers"

    @property
    def state(self) -> Path:
        return self.folder / "state"

    @property
    def capture(self) -> Path:
        return self.folder / "capture"
