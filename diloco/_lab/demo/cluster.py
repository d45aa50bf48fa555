"""The processes of one run as things with names: the syncer, the learners, the two baselines, the paired run.

Each has a session of its own, so a Ctrl-C in the terminal reaches only the demo, which then ends them. They also die
with the demo. None gets the user's DILOCO_* settings: the demo is a fixed experiment.
"""

from __future__ import annotations

import json
import sys
import time
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from diloco._checkpoint.atomic import replace_text
from diloco._lab.demo.plan import PRESET, REFERENCE, SLOWDOWN
from diloco._lab.demo.record import DataParallelConfig, LearnerConfig, ProcessRecord
from diloco._lab.testing import ForkServer, Process, ProcessError
from diloco._lab.testing.processes import start_syncer

ONE_THREAD = {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}


def last_words(child: Process) -> str:
    """Returns the last error lines of a process that has ended."""
    child.wait()
    return "\n".join(child.stderr_lines[-12:])


class DemoCluster:
    """Starts the processes of a run in `folder`; knows where each of them writes."""

    def __init__(self, folder: Path, seed: int, forks: ForkServer | None) -> None:
        self.folder, self.seed, self._forks = folder, seed, forks
        self.events = folder / "events.jsonl"
        self.ledgers = folder / "ledgers"
        self.weights = folder / "weights"
        self.alone_weights = folder / "weights-alone"
        self.data_parallel_weights = folder / "weights-data-parallel"
        self.stop_file = folder / "stop"
        self.pace_file = folder / "pace"
        self.endpoint = ""
        self._all: list[Process] = []
        self._running: dict[int, Process] = {}
        self._streams: list[tuple[int, int]] = []  # shard and data seed of each learner process, in starting order
        for path in (self.ledgers, self.weights, self.alone_weights, self.data_parallel_weights):
            path.mkdir(exist_ok=True)

    def start_syncer(self, name: str, *options: str) -> tuple[Process, str]:
        """Starts a syncer, and returns its process and its endpoint."""
        settings, log = {"bind": "127.0.0.1:0", "preset": PRESET}, self.folder / f"{name}.log"
        child, endpoint = start_syncer(settings, *options, name=name, env=ONE_THREAD, stderr_copy=log)
        self._all.append(child)
        return child, endpoint

    def start_learner(self, name: str, restarts: int, now: float) -> tuple[ProcessRecord, Path]:
        """Starts an incarnation of a learner, and returns its record and its progress file."""
        number = sorted(SLOWDOWN).index(name)
        config = LearnerConfig(
            learner=name,
            shard=number,
            model_seed=self.seed,
            data_seed=1000 * (10 * self.seed + number) + restarts,
            slowdown=SLOWDOWN[name],
            progress=str(self.folder / f"{name}.{restarts}.progress"),
            pace=str(self.pace_file),
            stop=str(self.stop_file),
            syncer=self.endpoint,
            ledger_dir=str(self.ledgers),
            weights=str(self.weights) if name == REFERENCE else "",
        )
        if name == REFERENCE:
            self._reference = config
        # A learner that comes back is a new interpreter, so that it is away for as long as after a real crash.
        child = self.start_python(f"{name}.{restarts}", "learner_process", asdict(config), fork=restarts == 0)
        self._streams.append((config.shard, config.data_seed))
        return ProcessRecord(name, child.pid, now, SLOWDOWN[name]), Path(config.progress)

    def start_alone(self, steps: int) -> tuple[Process, Path]:
        """Starts the reference learner once more, without a syncer."""
        config = replace(
            self._reference,
            syncer="",
            progress=str(self.folder / "alone.progress"),
            stop=str(self.folder / "never"),
            max_steps=steps,
            weights=str(self.alone_weights),
        )
        return self.start_python("alone", "learner_process", asdict(config)), Path(config.progress)

    def start_data_parallel(self, order: list[int], steps: int) -> tuple[Process, Path]:
        """Starts the baseline on the learners' batches. `order` numbers the learner processes as they were started."""
        config = DataParallelConfig(
            streams=self._streams,
            order=order,
            steps=steps,
            model_seed=self.seed,
            progress=str(self.folder / "data-parallel.progress"),
            weights=str(self.data_parallel_weights),
        )
        return self.start_python("data-parallel", "data_parallel", asdict(config)), Path(config.progress)

    def start_paired(self, pairs: int) -> tuple[Process, Path]:
        """Starts the paired steps with a syncer of their own.

        A step that waits for it must not be freed by the heartbeat timeout.
        """
        syncer, endpoint = self.start_syncer("syncer-paired", "--heartbeat-timeout-s", "3600")
        out = self.folder / "paired.json"
        config = {"syncer": endpoint, "syncer_pid": syncer.pid, "pairs": pairs, "seed": self.seed, "out": str(out)}
        return self.start_python("paired", "paired", config), out

    def start_python(self, name: str, module: str, config: dict[str, Any], fork: bool = True) -> Process:
        file = self.folder / f"{name}.config.json"
        file.write_text(json.dumps(config))
        child = self.start(name, [sys.executable, "-m", f"diloco._lab.demo.{module}", str(file)], fork)
        self._running[child.pid] = child
        return child

    def start(self, name: str, command: list[str], fork: bool = False) -> Process:
        """Starts a process, whose errors go to NAME.log in the run's folder."""
        forks = self._forks if fork else None
        child = Process(command, name=name, env=ONE_THREAD, stderr_copy=self.folder / f"{name}.log", forks=forks)
        self._all.append(child)
        return child

    def end_all(self, patience_s: float = 2.0) -> None:
        """Ends and reaps all processes, by SIGTERM and after a short wait by SIGKILL. A second call does nothing."""
        for child in self._all:
            child.terminate()
        deadline = time.monotonic() + patience_s
        while self._all:
            child = self._all.pop()
            with suppress(ProcessError):
                child.wait(max(0.0, deadline - time.monotonic()))
            child.close()

    def tell_pace(self, seconds: float) -> None:
        """Tells the deliberately slow learners the time of a step. It is atomic, since they may read at any time."""
        replace_text(self.pace_file, repr(seconds), durable=False)

    def kill(self, process: ProcessRecord) -> int:
        """Kills a learner, and returns the wait status."""
        process.returncode = code = self._running.pop(process.pid).kill()
        return -code if code < 0 else code << 8

    def check_alive(self, processes: list[ProcessRecord]) -> None:
        """Raises ProcessError if a learner ended by itself, or before it was asked to."""
        asked = self.stop_file.exists()
        for process in processes:
            child = self._running.get(process.pid)
            if child is not None and child.returncode not in ((None, 0) if asked else (None,)):
                raise ProcessError(f"{process.learner} ended with {child.returncode}:\n{last_words(child)}")

    def ended(self, processes: list[ProcessRecord]) -> bool:
        for process in processes:
            if process.returncode is None:
                process.returncode = self._running[process.pid].returncode
        return all(process.returncode is not None for process in processes)
