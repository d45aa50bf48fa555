"""Ranks of islands as real processes that start quickly.

Each rank is a fork that runs island_main.py. All ranks write into one pipe, so that a test reads their events in the
order in which they happened. Each `Job` has a store of its own on a port the kernel chose, as torchrun's agent has, by
which the test also tells its ranks what to do.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch.distributed as dist
from launch import forks

from diloco._lab.testing import LearnerProcess, Process
from diloco._lab.testing.child import DEADLINE_S, Event

MAIN = Path(__file__).with_name("island_main.py")


class Job:
    """So many ranks that run one program."""

    _numbers = itertools.count(1)
    _saying = threading.Lock()

    def __init__(
        self,
        output: Process,
        start: Callable[[str], Process],
        program: str,
        ranks: int,
        each: Sequence[dict[str, Any]],
        arguments: dict[str, Any],
    ) -> None:
        """`output` owns the pipe; `start` makes a rank from its order; `each`: arguments of one rank only."""
        self._begin(program, ranks)
        self.process = output
        self._ranks: list[Process] = []
        self._watchers: list[threading.Thread] = []
        for rank in range(ranks):
            own = arguments | (dict(each[rank]) if each else {})
            order = self._order | {"rank": rank, "ranks": ranks, "arguments": own, "output": output.pid}
            self._ranks.append(start(json.dumps(order)))
            self._say("forked", rank, pid=self._ranks[rank].pid)
            self._watchers.append(threading.Thread(target=self._watch, args=(rank,), daemon=True))
            self._watchers[rank].start()

    def _say(self, event: str, rank: int, **values: Any) -> None:
        with self._saying:
            self.process.tell(json.dumps({"event": event, "job": self.number, "rank": rank, **values}))

    def _watch(self, rank: int) -> None:
        process = self._ranks[rank]
        status = process.wait(threading.TIMEOUT_MAX)
        process.close()
        if process.stderr_lines:  # It broke before it had begun to write into the common pipe.
            self._say("error", rank, type="start", text=process.tail(), trace="")
        self._say("exited", rank, status=status)

    def _begin(self, program: str, ranks: int) -> None:
        self.number, self.ranks = next(self._numbers), ranks
        self._store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self._order: dict[str, Any] = {"job": self.number, "port": self._store.port, "program": program}

    def wait(
        self,
        event: str,
        rank: int | None = 0,
        where: Callable[[Event], bool] = lambda _: True,
        *,
        start: int = 0,
        errors: bool = True,
        timeout_s: float = DEADLINE_S,
    ) -> Event:
        """The first such event of this job (of any rank: None); `errors`: a rank's error is raised."""

        def matches(found: Event) -> bool:
            return found.get("job") == self.number and (
                (found["event"] == event and rank in (None, found["rank"]) and where(found))
                or (errors and event != "exited" and found["event"] == "error")
            )

        found: Event = self.process._wait(
            self.process.events, matches, f"{event!r} of rank {rank} of job {self.number}", timeout_s, start
        )
        assert found["event"] == event, f"rank {found['rank']}: {found['type']}: {found['text']}\n{found['trace']}"
        return found

    def every(self, event: str, where: Callable[[Event], bool] = lambda _: True, **options: Any) -> list[Event]:
        """One of each rank."""
        return [self.wait(event, rank, where, **options) for rank in range(self.ranks)]

    def mark(self) -> int:
        return self.process.mark()

    def events(self, event: str, rank: int = 0) -> list[Event]:
        return [
            found
            for found in list(self.process.events)
            if found.get("job") == self.number and found["rank"] == rank and found["event"] == event
        ]

    def tell(self, command: str) -> None:
        """Rank 0 takes it up at its next step and tells the others: all act at the same step."""
        self._store.set("command", command)

    def pid(self, rank: int) -> int:
        return int(self.wait("forked", rank)["pid"])

    def kill(self, rank: int) -> None:
        os.kill(self.pid(rank), signal.SIGKILL)
        assert self.wait("exited", rank)["status"] == -signal.SIGKILL

    def finish(self, timeout_s: float = DEADLINE_S) -> list[Event]:
        """The report of every rank, all of which must have ended well."""
        reports = self.every("done", timeout_s=timeout_s)
        for ended in self.every("exited", timeout_s=timeout_s):
            assert ended["status"] == 0, f"rank {ended['rank']} ended with {ended['status']}\n{self.process.tail()}"
        return reports

    def end(self) -> None:
        """Kills what is left of it."""
        for process in self._ranks:
            process.send_signal(signal.SIGKILL)
        for watcher in self._watchers:
            watcher.join()


class TorchrunJob(Job):
    """The same under torchrun, which starts the ranks again once."""

    def __init__(self, program: str, ranks: int, **arguments: Any) -> None:
        self._begin(program, ranks)
        words = ["--standalone", "--nproc-per-node", ranks, "--max-restarts", 1, "--monitor-interval", 0.1]
        order = json.dumps(self._order | {"arguments": arguments})
        # Without it, torch 2.13's restarted ranks read the dead ranks' Gloo addresses from the agent's store.
        code = "import os; os.environ['TORCH_DISABLE_SHARE_RDZV_TCP_STORE'] = '1'\n"
        code += "from torch.distributed.run import main; main()"
        self.process = LearnerProcess(*words, MAIN, order, code=code, name="torchrun", forks=forks())
        self.name, self.tail, self.close = self.process.name, self.process.tail, self.process.close


@contextmanager
def jobs(*modules: str) -> Iterator[Callable[..., Job]]:
    """Gives a function that starts jobs; ends all of them. `modules`: what the ranks import besides."""
    modules = (*modules, MAIN.stem)
    server = forks(*modules)
    with Process(["cat"], name="ranks") as output, ExitStack() as stack:

        def start_rank(order: str) -> Process:
            code = f"import {', '.join(modules)}; {MAIN.stem}.main()"
            return LearnerProcess(order, code=code, name="rank", cwd=MAIN.parent, forks=server)

        def start(program: str, ranks: int, *, each: Sequence[dict[str, Any]] = (), **arguments: Any) -> Job:
            job = Job(output, start_rank, program, ranks, each, arguments)
            stack.callback(job.end)
            return job

        yield start
