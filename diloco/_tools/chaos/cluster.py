"""The processes of one run: started, watched, killed and waited for, all from one event loop."""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, dataclass

from diloco._tools.chaos import job
from diloco._tools.chaos.disk import Disk
from diloco._tools.chaos.learner import LearnerConfig
from diloco._tools.chaos.log import LiveLog
from diloco._tools.chaos.network import Network
from diloco._tools.chaos.record import Record, Violated, Violation
from diloco._tools.chaos.script import SYNCER
from diloco.testing import ForkServer, Process, syncer_program

PATIENCE_S = 60.0  # far above what anything takes: a slow machine violates nothing
POLL_S = 0.01
DURABILITIES = ("merge", "async")  # lives of the syncer take turns


@dataclass
class Life:
    process: Process
    expected: int | None = None  # the status that it was made to end with

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def steps(self) -> int:
        return int(self.process.events[-1].get("step", 0))

    @property
    def status(self) -> int | None:
        """None until it has ended."""
        return self.process.returncode

    def send(self, number: int) -> None:
        self.process.send_signal(number)


class Cluster:
    """Starts the syncer at once. Whatever waits raises Violated if it waits in vain or a process ends by itself."""

    def __init__(self, record: Record, forks: ForkServer, network: Network, seed: int, speed_variance: float) -> None:
        record.ledgers.mkdir(parents=True)
        self.record, self.network = record, network
        self.disk = Disk(record.state)
        self.log = LiveLog(record.events)
        self.learners: dict[str, Life] = {}  # the newest life of each
        self._forks = forks
        self._seed, self._speed_variance = seed, speed_variance
        self._routes: dict[str, tuple[str, str]] = {}
        self._starts: Counter[str] = Counter()
        self._port = 0
        self._began = time.monotonic()
        self.start_syncer()

    def now(self) -> float:
        """Seconds of the run."""
        return time.monotonic() - self._began

    def start_syncer(self) -> None:
        options = job.SETTINGS | {
            "durability": DURABILITIES[self._starts[SYNCER] % len(DURABILITIES)],
            "event-log": str(self.record.events),
            "state-dir": str(self.disk.path),
            "capture": str(self.record.capture),
        }
        self._starts[SYNCER] += 1
        argv = [syncer_program(), *self.network.bind_options(self._port), *(f"--{k}={v}" for k, v in options.items())]
        self.syncer = Process(argv, name="syncer", place=self.network.syncer_host)
        self._syncer_up = True
        self._port = int(self.syncer.wait_line("listening on ", stream="stdout").rsplit(":", 1)[1])

    def kill_syncer(self) -> None:
        """SIGKILL, if it still runs; keeps what it has said. Idempotent."""
        if not self._syncer_up:
            return
        self._syncer_up = False
        self.syncer.close()
        self.log.read()
        self.log.open_rounds.clear()
        lines = self.syncer.stderr_lines
        self.record.violations += [Violation("no_crash", line) for line in lines if "please report" in line]
        with (self.record.folder / "syncer.log").open("a") as file:
            file.writelines(line + "\n" for line in lines)

    async def start_learner(self, name: str) -> None:
        if name not in self._routes:
            self._routes[name] = await self.network.route(name, self._port)
        address, host = self._routes[name]
        config = LearnerConfig(
            learner=name,
            life=self._starts[name],
            seed=self._seed,
            speed_variance=self._speed_variance,
            syncer=address,
            host=host,
            ledger_dir=str(self.record.ledgers),
        )
        self._starts[name] += 1
        argv = [sys.executable, "-m", "diloco._tools.chaos.learner", json.dumps(asdict(config))]
        process = Process(argv, name=name, stderr_copy=self.record.folder / f"{name}.log", forks=self._forks)
        process.wait_for("born")  # From now on it takes SIGTERM and SIGUSR1 between two steps.
        self.learners[name] = Life(process)

    async def end_learner(self, name: str, number: int) -> None:
        """By SIGKILL or SIGTERM; returns once it has ended accordingly."""
        life = self.learners[name]
        life.expected = 0 if number == signal.SIGTERM else -number
        life.send(number)
        await self.until(lambda: life.status is not None, f"{name} (pid {life.pid}) to end")
        life.process.close()

    async def finish(self) -> None:
        """Ends everything in order; the syncer first, so that the last rounds are as full as the others."""
        self.syncer.terminate()
        if await asyncio.to_thread(self.syncer.wait) != 0:
            raise Violated("no_crash", self.syncer.tail())
        self.kill_syncer()
        await asyncio.gather(*(self.end_learner(name, signal.SIGTERM) for name in self.learners))

    def close(self) -> None:
        self.kill_syncer()
        for life in self.learners.values():
            life.process.close()
        self.disk.close()

    async def until(self, holds: Callable[[], bool], what: str, invariant: str = "progress") -> None:
        """Patience begins anew with every fault of the syncer: several in a row leave no time for rounds."""
        began = self.now()
        while True:
            self.look()
            if holds():
                return
            last_fault = next((hit.at_s for hit in reversed(self.record.hits) if hit.target == SYNCER), 0.0)
            if self.now() > max(began, last_fault) + PATIENCE_S:
                raise Violated(invariant, f"at {self.now():.0f} s: waited {PATIENCE_S:g} s in vain for {what}")
            await asyncio.sleep(POLL_S)

    async def next_round(self) -> None:
        self.look()
        before = self.log.published
        await self.until(lambda: self.log.published > before, "a round to end")

    async def merged(self, name: str, more: int = 0) -> None:
        """Until the present life of a learner has been merged at all, and `more` times from now on."""
        pid = self.learners[name].pid
        wanted = max(1, self.log.merges[pid] + more)
        await self.until(lambda: self.log.merges[pid] >= wanted, f"{name} (pid {pid}) to be merged")

    def look(self) -> None:
        """Takes in what the syncer has logged, and sees who has ended."""
        self.log.read()
        for life in self.learners.values():
            if life.status not in (None, life.expected):
                life.process.wait()  # for the rest of its output
                raise Violated("no_crash", life.process.tail(10))
        if self._syncer_up and not self.syncer.running:
            raise Violated("no_crash", self.syncer.tail())
