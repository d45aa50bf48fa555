"""The processes of one run: started, watched, killed and waited for, all from one event loop."""

from __future__ import annotations

import asyncio
import json
import math
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from functools import partial

from diloco._lab.chaos import job
from diloco._lab.chaos.disk import Disk
from diloco._lab.chaos.learner import ChaosLearnerConfig
from diloco._lab.chaos.log import LiveLog
from diloco._lab.chaos.network import Network
from diloco._lab.chaos.record import ChaosRecord, Violated, Violation
from diloco._lab.chaos.script import SYNCER
from diloco._lab.testing import ForkServer, Process
from diloco._lab.testing.processes import start_syncer

PATIENCE_S = 60.0  # far above what anything takes: a slow machine violates nothing
POLL_S = 0.01
DURABILITIES = ("merge", "async")  # incarnations of the syncer take turns


@dataclass
class Incarnation:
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
        """The exit status, or None while it runs."""
        return self.process.returncode

    def send(self, number: int) -> None:
        self.process.send_signal(number)


@dataclass
class ChaosShard:
    """Follows one shard of the syncer, or all of it, through its restarts."""

    index: int
    log: LiveLog
    process: Process = field(init=False)  # the newest incarnation
    port: int = 0
    incarnations: int = 0
    up: bool = False


def _has_merged(log: LiveLog, pid: int, times: int) -> bool:
    return log.merges[pid] >= times


class ChaosCluster:
    """Starts the syncer at once. Whatever waits raises Violated if it waits in vain or a process ends by itself."""

    def __init__(
        self, record: ChaosRecord, forks: ForkServer, network: Network, seed: int, speed_variance: float
    ) -> None:
        record.ledgers.mkdir(parents=True)
        self.record, self.network = record, network
        self.disk = Disk(record.state, record.shards)
        self.shards = [ChaosShard(index, LiveLog(path)) for index, path in enumerate(record.event_logs)]
        self.learners: dict[str, Incarnation] = {}  # the newest incarnation of each
        self.syncer_stays_up = asyncio.Lock()  # no shard is killed while another fault holds it
        self._forks = forks
        self._seed, self._speed_variance = seed, speed_variance
        self._routes: dict[str, tuple[str, str]] = {}
        self._starts: Counter[str] = Counter()
        self._began = time.monotonic()
        try:
            for shard in self.shards:
                self.start_syncer(shard)
        except BaseException:
            self.close()
            raise

    def now(self) -> float:
        """Returns the seconds since the run began."""
        return time.monotonic() - self._began

    @property
    def tokens(self) -> float:
        """The tokens that have been merged so far."""
        return sum(shard.log.tokens for shard in self.shards)

    def merges(self, pid: int) -> int:
        return sum(shard.log.merges[pid] for shard in self.shards)

    def joins(self, pid: int) -> int:
        return sum(shard.log.joins[pid] for shard in self.shards)

    def refusals(self, pid: int, *causes: str) -> int:
        return sum(shard.log.refusals[pid, cause] for shard in self.shards for cause in causes)

    def _ports(self) -> list[int]:
        return [shard.port for shard in self.shards]

    def _name(self, shard: ChaosShard) -> str:
        return SYNCER if len(self.shards) == 1 else f"{SYNCER}-{shard.index}"

    def start_syncer(self, shard: ChaosShard) -> None:
        count = len(self.shards)
        turn = shard.incarnations if count == 1 else self._seed  # the shards of a run must have the same settings
        options = job.settings(self.record.preset) | {
            "durability": DURABILITIES[turn % len(DURABILITIES)],
            "event-log": str(self.record.event_logs[shard.index]),
            "state-dir": str(self.disk.path),
            "capture": str(self.record.capture),
            "shard": f"{shard.index}/{count}",
        }
        shard.incarnations += 1
        bind = self.network.bind_options(shard.port)
        shard.process, endpoint = start_syncer(options, *bind, name=self._name(shard), place=self.network.syncer_host)
        shard.up, shard.port = True, int(endpoint.rsplit(":", 1)[1])

    def kill_syncer(self, shard: ChaosShard) -> None:
        """Kills a shard if it still runs, and keeps its output."""
        if not shard.up:
            return
        shard.up = False
        shard.process.close()
        shard.log.read()
        shard.log.open_rounds.clear()
        shard.log.compared.clear()
        lines = shard.process.stderr_lines
        self.record.violations += [Violation("no_crash", line) for line in lines if "[internal-error]" in line]
        with (self.record.folder / f"{self._name(shard)}.log").open("a") as file:
            file.writelines(line + "\n" for line in lines)

    async def start_learner(self, name: str) -> None:
        if name not in self._routes:
            self._routes[name] = await self.network.route(name, self._ports())
        address, host = self._routes[name]
        config = ChaosLearnerConfig(
            learner=name,
            incarnation=self._starts[name],
            seed=self._seed,
            speed_variance=self._speed_variance,
            syncer=address,
            host=host,
            ledger_dir=str(self.record.ledgers),
        )
        self._starts[name] += 1
        argv = [sys.executable, "-m", "diloco._lab.chaos.learner", json.dumps(asdict(config))]
        process = Process(argv, name=name, stderr_copy=self.record.folder / f"{name}.log", forks=self._forks)
        process.wait_for("born")  # From now on it takes its signals between two steps.
        self.learners[name] = Incarnation(process)

    async def end_learner(self, name: str, number: int) -> None:
        """Sends SIGKILL or SIGTERM, and waits until the learner has ended accordingly."""
        incarnation = self.learners[name]
        incarnation.expected = 0 if number == signal.SIGTERM else -number
        incarnation.send(number)
        await self.until(lambda: incarnation.status is not None, f"{name} (pid {incarnation.pid}) to end")
        incarnation.process.close()

    async def check_status(self) -> None:
        """Checks that the status has all fragments and learners. Call it when all are back."""
        try:
            status = await asyncio.to_thread(self.network.status, self._ports(), PATIENCE_S)
        except (ValueError, ConnectionError) as error:
            raise Violated("one_run", str(error)) from None
        shown = [row["index"] for row in status["fragments"]], sorted(row["id"] for row in status["learners"])
        expected = list(range(job.FRAGMENTS)), sorted(self.learners)
        if shown != expected:
            raise Violated("one_run", f"expected the fragments and learners {expected} in the status, got {shown}")

    async def finish(self) -> None:
        """Ends everything in order; the syncer first, so that the last rounds are as full as the others."""
        for shard in self.shards:
            shard.process.terminate()
        for shard in self.shards:
            if await asyncio.to_thread(shard.process.wait) != 0:
                raise Violated("no_crash", shard.process.tail())
            self.kill_syncer(shard)
        await asyncio.gather(*(self.end_learner(name, signal.SIGTERM) for name in self.learners))

    def close(self) -> None:
        for shard in self.shards:
            self.kill_syncer(shard)
        for incarnation in self.learners.values():
            incarnation.process.close()
        self.disk.close()

    async def until(self, holds: Callable[[], bool], what: str, invariant: str = "progress") -> None:
        """Waits for a condition.

        Patience begins anew with every fault of the syncer: several in a row leave no time for rounds.
        """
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
        """Waits until every shard has ended a round."""
        self.look()
        before = [(shard.log, shard.log.published) for shard in self.shards]
        await self.until(lambda: all(log.published > count for log, count in before), "a round to end")

    async def merged(self, name: str, more: int = 0) -> None:
        """Waits until a learner's present incarnation has been merged at all, and `more` times from now on."""
        pid = self.learners[name].pid
        wanted = max(1, self.merges(pid) + more)
        await self.until(lambda: self.merges(pid) >= wanted, f"{name} (pid {pid}) to be merged")

    async def merged_everywhere(self, name: str, more: int) -> None:
        """Waits until every shard has made its share of `more` merges with a learner's present incarnation."""
        pid, each = self.learners[name].pid, math.ceil(more / len(self.shards))
        for shard, wanted in [(shard, shard.log.merges[pid] + each) for shard in self.shards]:
            what = f"{name} (pid {pid}) to be merged by {self._name(shard)}"
            await self.until(partial(_has_merged, shard.log, pid, wanted), what)

    def look(self) -> None:
        """Takes in what the syncer has logged, and sees who has ended."""
        for shard in self.shards:
            shard.log.read()
        for incarnation in self.learners.values():
            if incarnation.status not in (None, incarnation.expected):
                incarnation.process.wait()  # for the rest of its output
                raise Violated("no_crash", incarnation.process.tail(10))
        for shard in self.shards:
            if shard.up and not shard.process.running:
                raise Violated("no_crash", shard.process.tail())
