"""Follows a running demo: the learners' progress files, the syncer's event log, `diloco.status` over the network."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import diloco
from diloco._lab.demo.record import DemoRecord, ProcessRecord, Round, RoundMember, Step
from diloco._lab.workload.tail import Tail


class Watcher:
    """Folds what the processes write into the DemoRecord. Times become seconds since `origin` (monotonic)."""

    def __init__(self, record: DemoRecord, event_log: Path) -> None:
        self.record = record
        self.origin = time.monotonic()
        self._events = Tail(event_log)
        self._syncer_start: float | None = None
        self._processes: list[tuple[ProcessRecord, Tail]] = []

    def syncer_is_up_for(self, uptime_s: float) -> None:
        """Places the event log's clock, which starts with the syncer, on the run's. Events are read from now on."""
        self._syncer_start = self.now() - uptime_s

    def now(self) -> float:
        return time.monotonic() - self.origin

    def follow(self, process: ProcessRecord, progress: Path) -> None:
        self.record.processes.append(process)
        self._processes.append((process, Tail(progress)))

    def poll(self) -> None:
        for process, tail in self._processes:
            for line in tail.read():
                self._progress(process, line)
        if self._syncer_start is not None:
            for event in self._events.read():
                self._event(event, event["t"] + self._syncer_start)

    def _progress(self, process: ProcessRecord, line: dict[str, Any]) -> None:
        t, kind = line["t"] - self.origin, line["event"]
        if kind == "step":
            process.steps.append(
                Step(t, line["step"], line["tokens"], line["loss"], line["busy_s"], line["inside_s"], line["gap_s"])
            )
        elif kind == "joined":
            process.joined_s, process.state = t, line["state"]
        elif kind == "state":
            process.state = line["state"]
        elif kind == "closed":
            process.ended_s, process.state = t, "closed"

    def _event(self, event: dict[str, Any], t: float) -> None:
        kind = event["event"]
        if kind == "plan":
            self.record.fragments = len(event["fragments"])
        elif kind == "join":
            for process in self.record.processes:
                if process.learner == event["learner"] and process.pid == event["pid"]:
                    process.incarnation = event["incarnation"]
        elif kind == "merge":
            self.record.rounds.append(round_of(event, t))


def round_of(event: dict[str, Any], t: float) -> Round:
    members = tuple(
        RoundMember(m["learner"], m["incarnation"], m["to"] - m["from"], m["weight"]) for m in event["members"]
    )
    version = (event["version"][0], event["version"][1])
    return Round(t, event["round"], event["fragment"], version, members, event["wait_s"])


class StatusPoller(threading.Thread):
    """Asks the syncer how it is, every second, as `diloco status` does."""

    def __init__(self, endpoint: str) -> None:
        super().__init__(name="status", daemon=True)
        self._endpoint = endpoint
        self._ending = threading.Event()
        self.latest: dict[str, Any] = {}

    def run(self) -> None:

        while not self._ending.wait(1.0):
            with suppress(Exception):  # the syncer may be busy or gone; the main loop notices by itself
                self.latest = diloco.status(self._endpoint, timeout_s=2.0)

    def stop(self) -> None:
        self._ending.set()
        self.join()
