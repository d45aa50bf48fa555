"""Follows a running demo through the learners' progress files and the syncer's event log."""

from __future__ import annotations

import time
from typing import Any

from diloco._lab.demo.plan import SLOWDOWN, DemoFolder
from diloco._lab.demo.record import DemoRecord, ProcessRecord, Round, RoundMember, Step
from diloco._lab.workload.tail import Tail


class Watcher:
    """Folds what the processes write into the DemoRecord. Times become seconds since `origin` (monotonic)."""

    def __init__(self, record: DemoRecord, folder: DemoFolder) -> None:
        self.record, self.origin = record, time.monotonic()
        self._events, self._syncer_start = Tail(folder.events), 0.0
        self._progress = {name: Tail(folder.progress(name)) for name in SLOWDOWN}

    def now(self) -> float:
        return time.monotonic() - self.origin

    def poll(self) -> None:
        events = self._events.read()  # A process has written its first line before it joins.
        for name, tail in self._progress.items():
            for line in tail.read():
                self._line(name, line, line["t"] - self.origin)
        for event in events:
            if event["event"] == "start":
                self._syncer_start = self.now() - (time.time() - event["time"]) - event["t"]
            self._event(event, event["t"] + self._syncer_start)

    def _line(self, learner: str, line: dict[str, Any], t: float) -> None:
        if (kind := line["event"]) == "started":
            self.record.processes.append(ProcessRecord(learner, line["pid"], t, SLOWDOWN[learner]))
        process = self.record.processes_of(learner)[-1]
        if kind == "step":
            process.steps.append(Step(t, line["step"], line["tokens"], line["busy_s"], line["inside_s"], line["gap_s"]))
        elif kind == "joined":
            process.joined_s = t
        elif kind == "closed":
            process.ended_s = t

    def _event(self, event: dict[str, Any], t: float) -> None:
        kind = event["event"]
        if kind == "plan":
            self.record.fragments = len(event["fragments"])
        elif kind == "join":
            for process in self.record.processes:
                if process.learner == event["learner"] and process.pid == event["pid"]:
                    process.incarnation = event["incarnation"]
        elif kind == "merge":
            members = (RoundMember(m["learner"], m["incarnation"], m["to"] - m["from"]) for m in event["members"])
            self.record.rounds.append(Round(t, event["fragment"], tuple(members)))
