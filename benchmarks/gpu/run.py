"""The processes and files of one run of a script."""

from __future__ import annotations

import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path

import torch
from safetensors.torch import load_file

from benchmarks.gpu.bench import Bench, Result
from benchmarks.gpu.journal import Journal
from benchmarks.gpu.llama import held_out_loss
from benchmarks.gpu.sizes import Job

ROOT = Path(__file__).resolve().parents[2]
LOGS = {".txt", ".log", ".json", ".jsonl"}


def visible_gpus() -> list[str]:
    count = torch.cuda.device_count()
    return os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(count)))).split(",")[:count]


def gpus_in_turn(count: int) -> list[str]:
    """Returns a GPU for each of so many processes, which share them if there are too few."""
    return (visible_gpus() * count)[:count]


class Run:
    """A context that ends its processes, and keeps only their logs. `script` is a module beside this one."""

    def __init__(self, bench: Bench, name: str, script: str, job: Job, **order: object) -> None:
        self.folder = bench.out / "runs" / name.replace(" ", "_").replace("/", "-")
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir(parents=True)
        self.out, self.journal = self.folder / "first", Journal(self.folder)
        (self.folder / "order.json").write_text(json.dumps({"job": asdict(job), **order}, default=str))
        self.script = ("-m", f"benchmarks.gpu.{script}", self.folder / "order.json")
        self._bench, self._job = bench, job
        self._processes: dict[subprocess.Popen[bytes], Path] = {}

    def __enter__(self) -> Run:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        for file in self.folder.rglob("*"):
            if file.suffix not in LOGS:
                with suppress(OSError):
                    file.unlink()

    def python(self, name: str, *words: object, gpus: Sequence[str] = ()) -> None:
        log = self.folder / f"{name}.txt"
        path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
        with log.open("a") as file:
            process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", "--", sys.executable, *map(str, words)],
                env=os.environ | {"CUDA_VISIBLE_DEVICES": ",".join(gpus), "PYTHONPATH": path},
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self._processes[process] = log

    def diloco(self, command: str, *words: object) -> None:
        self.python(command, "-m", "diloco", command, *words)

    def launch(self, *options: object, gpus: Sequence[str], site: str = "first") -> None:
        self.python(site, "-m", "diloco", "launch", "--out", self.folder / site, *options, *self.script, gpus=gpus)

    def wait_until(self, is_met: Callable[[], object], limit_s: float = float("inf")) -> bool:
        """Returns whether the condition came about before `limit_s` had passed and before all processes had ended."""
        give_up = time.monotonic() + limit_s
        while True:
            statuses = [process.poll() for process in self._processes]
            for status, log in zip(statuses, self._processes.values(), strict=True):
                if status:
                    raise RuntimeError(f"status {status} after these lines of {log}:\n{log.read_text()[-3000:]}")
            if is_met():
                return True
            if None not in statuses or time.monotonic() > give_up:
                return False
            if time.monotonic() > self._bench.deadline:
                raise TimeoutError(f"the part's time was over before the run in {self.folder}")
            time.sleep(0.05)

    def wait(self) -> None:
        self.wait_until(lambda: False)

    def loss(self) -> float:
        """Returns the held-out loss of the model that the launcher has written."""
        weights = load_file(self.out / "model.safetensors")
        return held_out_loss(weights, self._bench.text, self._job, self._bench.sizes.held_out_batches)

    def syncs(self) -> Result:
        """Returns how often and how the syncer has merged."""
        events = map(json.loads, (self.out / "events.jsonl").read_text().splitlines())
        merges = [event for event in events if event["event"] == "merge"]
        clocks = [merge["clock"] for merge in merges if merge["fragment"] == merges[0]["fragment"]]
        return {
            "syncs": len(clocks),
            "interval": statistics.median([after - before for before, after in pairwise([0, *clocks])]),
            "members": statistics.mean(len(merge["members"]) for merge in merges),
            "merge_s": sum(merge["merge_s"] for merge in merges) / len(clocks),
        }
