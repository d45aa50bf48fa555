"""Measures the overhead of the ranks of an island: time and memory, beside two controls in the same run.

For each kind of island and number of ranks three islands exist at once and train by turns, a few steps each, so that
what the machine does meanwhile falls on all of them: one with the bare optimizer, one whose syncer is not there, one in
a run. Their ranks are processes, forked from one that has imported torch. First their peaks of memory are taken, while
freed memory is given back at once; then time, as fast as they can.
"""

from __future__ import annotations

import itertools
import json
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any

from diloco._base.errors import counted
from diloco._lab.bench.island_rank import PEAK, SHARDINGS, VARIANTS, Job, width_of
from diloco._lab.testing import ForkServer, Process, ProcessError, SyncerProcess

TURN = 3  # steps
SYNC_EVERY, FRAGMENTS = 8, 4  # a short run has several syncs of every fragment
FIRST_STEPS = 3  # after them a rank has had in memory all that training takes
FIRST_SYNCS_S = 60.0  # within which every fragment is merged
ANSWER_S = 180.0


@dataclass(frozen=True)
class IslandOptions:
    shardings: tuple[str, ...] = SHARDINGS
    ranks: tuple[int, ...] = (1, 2, 4)
    parameters: int = 1_500_000
    steps: int = 12  # that are timed, of each island, at least
    seed: int = 0


@dataclass
class Measured:
    """Holds the slowest rank's seconds of each turn, and each rank's peak and report, for three like islands."""

    sharding: str
    ranks: int
    turns: dict[str, list[float]] = field(default_factory=lambda: {variant: [] for variant in VARIANTS})
    peaks: dict[str, list[int]] = field(default_factory=dict)
    reports: dict[str, list[dict[str, Any]]] = field(default_factory=dict)
    rounds_merged: int = 0


@contextmanager
def nobody() -> Iterator[str]:
    """Yields an address where connecting is refused."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{held.getsockname()[1]}"


class RankProcesses:
    """The processes of one island."""

    def __init__(self, forks: ForkServer, jobs: list[Job]) -> None:
        self._ranks: list[tuple[Process, Connection]] = []
        for job in jobs:
            here, there = Pipe()
            with there:
                argv = [
                    sys.executable,
                    "-m",
                    Job.__module__,
                    json.dumps(asdict(job)),
                    str(there.fileno()),
                ]
                name = f"rank {job.rank} of {job.ranks} ({job.sharding}, {job.variant})"
                self._ranks.append((Process(argv, name=name, pass_fds=[there.fileno()], forks=forks), here))

    def tell(self, word: int | str | None) -> None:
        for process, pipe in self._ranks:
            try:
                pipe.send(word)
            except OSError:
                raise _ended(process) from None

    def answers(self) -> list[Any]:
        """Waits for one answer from each rank."""
        out = []
        for process, pipe in self._ranks:
            if not pipe.poll(ANSWER_S):
                raise ProcessError(f"{process.name} did not answer within {ANSWER_S:g} s")
            try:
                out.append(pipe.recv())
            except (EOFError, OSError):
                raise _ended(process) from None
        return out

    def train(self, steps: int) -> float:
        """Makes so many steps, and returns the seconds of the slowest rank."""
        self.tell(steps)
        return float(max(self.answers()))

    def join(self) -> None:
        for process, _ in self._ranks:
            process.wait_success(ANSWER_S)

    def kill(self) -> None:
        for process, pipe in self._ranks:
            process.close()
            pipe.close()


def _ended(process: Process) -> ProcessError:
    process.wait(ANSWER_S)  # for the rest of its output
    return ProcessError(f"{process.name} has ended\n{process.tail()}")


def sync(island: RankProcesses, syncer: SyncerProcess) -> None:
    """Trains until every fragment has been merged, and adopted: then a rank has had in memory all that it ever has."""
    deadline = time.monotonic() + FIRST_SYNCS_S
    while syncer.status()["rounds_merged"] < FRAGMENTS:
        if time.monotonic() > deadline:
            raise ProcessError(f"not all fragments were merged within {FIRST_SYNCS_S:g} s\n{syncer.tail()}")
        island.train(TURN)
    island.train(SYNC_EVERY)


def turns(least: int, syncer: SyncerProcess) -> Iterator[int]:
    """Yields the numbers of the turns.

    There are more until a round has both begun and ended in them, or no sync would be measured.
    """
    under_way = syncer.status()["rounds_merged"] + FRAGMENTS  # a fragment has one round at a time
    yield from range(least)
    deadline = time.monotonic() + FIRST_SYNCS_S
    for turn in itertools.count(least):
        if syncer.status()["rounds_merged"] > under_way:
            return
        if time.monotonic() > deadline:
            raise ProcessError(f"too few rounds were merged within {FIRST_SYNCS_S:g} s\n{syncer.tail()}")
        yield turn


def measure_all(options: IslandOptions, say: Callable[[str], None]) -> list[Measured]:
    """Measures each kind of island, and tells `say` which. Raises ProcessError if a rank ends or is silent."""
    out = []
    with ForkServer(end_quickly=[Job.__module__]) as forks:
        for sharding in options.shardings:
            for ranks in options.ranks:
                say(f"{sharding}, {counted(ranks, 'rank')}")
                out.append(measure(forks, options, sharding, ranks))
    return out


def measure(forks: ForkServer, options: IslandOptions, sharding: str, ranks: int) -> Measured:
    out = Measured(sharding, ranks)
    with (
        tempfile.TemporaryDirectory() as folder,
        nobody() as absent,
        SyncerProcess(sync_every=SYNC_EVERY, num_fragments=FRAGMENTS) as syncer,
    ):
        islands: dict[str, RankProcesses] = {}
        try:
            for variant in VARIANTS:
                address = syncer.endpoint if variant == "joined" else absent
                store = str(Path(folder, variant))
                jobs = [
                    Job(sharding, variant, r, ranks, width_of(options.parameters), options.seed, address, store)
                    for r in range(ranks)
                ]
                islands[variant] = RankProcesses(forks, jobs)
            for island in islands.values():
                island.answers()
            for variant, island in islands.items():
                island.train(FIRST_STEPS)
                if variant == "joined":
                    sync(island, syncer)
                island.tell(PEAK)
                out.peaks[variant] = island.answers()
            for turn in turns(1 + options.steps // TURN, syncer):
                for variant in VARIANTS if turn % 2 else reversed(VARIANTS):
                    slowest = islands[variant].train(TURN)
                    if turn:  # the first one is to get under way
                        out.turns[variant].append(slowest)
            for variant, island in islands.items():
                island.tell(None)
                out.reports[variant] = island.answers()
            out.rounds_merged = syncer.status()["rounds_merged"]
            for island in islands.values():
                island.tell(None)
            for island in islands.values():
                island.join()
        finally:
            for island in islands.values():
                island.kill()
    return out
