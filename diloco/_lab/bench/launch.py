"""`diloco bench launch`: what a launch with the defaults costs from its start to the export, beside torchrun."""

from __future__ import annotations

import json
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from diloco._lab.bench.rows import Row, time_row
from diloco._lab.testing import LearnerProcess, wait_until

MEMORY_BYTES = 8 * 10**9
_SCRIPT = Path(__file__).with_name("launch_learner.py")
_PATIENCE_S = 600.0
_SYNC_STEPS = 16  # the preset's interval, which it has reached before the steps that are timed
_CONVERT = """import os, torch, safetensors.torch
safetensors.torch.save_file(torch.load("checkpoint.pt", mmap=True)["model"], "export.safetensors")
os.fsync(os.open("export.safetensors", os.O_RDONLY))"""


class Size(NamedTuple):
    width: int
    layers: int
    words: int
    step_s: float
    steps: int

    @property
    def text(self) -> str:
        return f"{self.width * (12 * self.width * self.layers + self.words) / 1e6:.3g} M parameters"


class Seconds(NamedTuple):
    start: float
    step: float
    stop: float
    export: float


SIZES = {"small": Size(256, 4, 2048, 0.05, 160), "large": Size(768, 12, 50257, 0.5, 48)}
QUICK_SIZES = {"small": SIZES["small"], "large": Size(512, 6, 8192, 0.15, 64)}
_ROWS = (  # in the order of Seconds
    ("start", "from the command to the end of the first step", "torchrun", 1.25),
    ("step", "blocked at each step", "its fused AdamW step", 0.25),
    ("stop", "from `diloco stop` to the stored model and optimizer", "torch.save and the end of torchrun", 2.0),
    ("export", "`diloco export`", "the same file from torch's checkpoint", 0.5),
)


def measure(sizes: dict[str, Size], turns: int, say: Callable[[str], None]) -> Iterator[Row]:
    """Launches one learner of each size, in turns with the same script alone. Raises ProcessError if either fails."""
    for label, size in sizes.items():
        ours, theirs = [], []
        for turn in range(turns):
            say(f"a launch of {size.text}, and the script alone: {turn + 1} of {turns}")
            with tempfile.TemporaryDirectory(prefix="diloco-bench-") as folder:
                ours.append(_launched(Path(folder), size))
            with tempfile.TemporaryDirectory(prefix="diloco-bench-") as folder:
                theirs.append(_alone(Path(folder), size))
        for index, (name, text, beside, goal) in enumerate(_ROWS):
            measured, baseline = ([seconds[index] for seconds in one] for one in (ours, theirs))
            yield time_row(f"launch_{name}_{label}", f"{text}, {size.text}", measured, baseline, beside, "<=", goal)


def _launched(folder: Path, size: Size) -> Seconds:
    began, words = time.monotonic(), ("launch", "--learners=1", "--out=run", _SCRIPT, "launched", *size[:-1])
    with closing(LearnerProcess(*words, module="diloco", name="diloco launch", cwd=folder)) as launcher:
        steps = _steps(folder, size.steps, launcher)
        stop_s = _seconds_of(lambda: LearnerProcess("stop", "run", module="diloco", name="diloco stop", cwd=folder))
    export = ("export", "run", "export.safetensors")
    export_s = _seconds_of(lambda: LearnerProcess(*export, module="diloco", name="diloco export", cwd=folder))
    blocked_s = statistics.fmean(step["blocked_s"] for step in steps[-_SYNC_STEPS:])
    return Seconds(steps[0]["at"] - began, blocked_s, stop_s, export_s)


def _alone(folder: Path, size: Size) -> Seconds:
    began, words = time.monotonic(), ("--standalone", "--local-addr=127.0.0.1", _SCRIPT, "alone", *size[:-1])
    with closing(LearnerProcess(*words, module="torch.distributed.run", name="torchrun", cwd=folder)) as torchrun:
        first, *steps = _steps(folder, 1 + _SYNC_STEPS // 2, torchrun)
        (folder / "stop").touch()
        stop_s = _seconds_of(lambda: torchrun)
    export_s = _seconds_of(lambda: LearnerProcess(code=_CONVERT, name="the conversion", cwd=folder))
    return Seconds(first["at"] - began, statistics.median(step["inner_s"] for step in steps), stop_s, export_s)


def _steps(folder: Path, count: int, process: LearnerProcess) -> list[dict[str, float]]:
    """Waits until the script has made so many steps, and returns their lines."""
    (file := folder / "steps.jsonl").touch()
    wait_until(lambda: file.read_text().count("\n") >= count, f"{count} steps", [process], _PATIENCE_S)
    return [json.loads(line) for line in file.read_text().split("\n")[:count]]


def _seconds_of(start: Callable[[], LearnerProcess]) -> float:
    began = time.monotonic()
    with closing(start()) as process:
        process.wait_success(_PATIENCE_S)
        return time.monotonic() - began
