"""The fixed parts of the experiment: who takes part, with which settings, and for how long."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

SLOWDOWN = {"learner-0": 1.0, "learner-1": 1.0, "learner-2": 1.5, "learner-3": 3.0}
REFERENCE = "learner-0"  # full speed, never killed: its steps are the clock of the run
VICTIM = "learner-1"
PRESET = "auto"  # the syncer's only setting

# AdamW's constant learning rate in the learners and both baselines. Of 1.5e-3, 3e-3 and 6e-3 it is the best for the
# data-parallel baseline, so the choice does not favour DiLoCo.
LEARNING_RATE = 3e-3

STEPS = 640
QUICK_STEPS = 384
LEAST_STEPS = 144  # fewer leave no time to come back and be merged
FREE_STEPS = 48  # that a learner must make while its syncer is stopped: three syncs of the preset
WEIGHTS_EVERY = 48  # steps between two points of the loss curve


def data_stream(seed: int, learner: str, restarts: int) -> tuple[int, int]:
    """Returns a process's part of the text and its seed. After a restart, the learner continues with other data."""
    number = sorted(SLOWDOWN).index(learner)
    return number, 1000 * (10 * seed + number) + restarts


class DemoFolder:
    """The files of one run. Those that its script reads are written by the demo."""

    def __init__(self, path: Path) -> None:
        self.path, self.run = path, path / "run"  # the latter is the launch's --out
        self.events = self.run / "events.jsonl"
        self.pace = path / "pace"  # the seconds of a step at full speed
        self.may_return = path / "may-return"  # A restarted learner waits for it, so that its absence shows.
        self.stop = path / "stop"

    def progress(self, name: str) -> Path:
        """Returns the file in which all processes of a learner or a baseline write a JSON line for each event."""
        return self.path / f"{name}.progress"

    def weights(self, name: str) -> Path:
        return self.path / f"weights-{name}"


@dataclass(frozen=True)
class DemoOptions:
    json: str | None = None
    picture: str | None = None
    seed: int = 0
    steps: int | None = None  # of the fastest learner
    quick: bool = False  # fewer steps, shorter paired run; the same checks
    plain: bool = False
    keep: str | None = None  # folder for logs and ledgers; else a temporary one
    margin_seeds: int = 0  # only measure the margin of better_than_alone over so many seeds

    def step_count(self) -> int:
        return self.steps if self.steps is not None else QUICK_STEPS if self.quick else STEPS

    def command(self) -> str:
        words = ["diloco demo", f"--seed {self.seed}", f"--steps {self.step_count()}"]
        return " ".join(words + (["--quick"] if self.quick else []))
