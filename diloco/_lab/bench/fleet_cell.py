"""One run of `diloco bench fleet`: a native syncer, light learners in processes of at most eight, and what both did in
a stretch of time once everybody trains."""

from __future__ import annotations

import json
import math
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import diloco
from diloco._lab.testing.child import Process
from diloco._lab.testing.processes import start_syncer, syncer_program

LEARNERS_PER_PROCESS = 8  # FleetOptions::kMostLearners
_JOIN_S = 90.0
_LEAST_ROUNDS = 3  # of a stretch, which lasts longer than its cell says if they take longer


@dataclass(frozen=True)
class Cell:
    """Describes one fleet, whose model has one matrix of equal size in each fragment.

    A step takes `step_s` at the fastest learner, and (1 + spread) times as long at the slowest. `settings` are further
    ones for the syncer.
    """

    learners: int
    parameters: int
    fragments: int
    step_s: float
    sync_every: int
    seconds: float
    spread: float = 0.0
    settings: dict[str, object] = field(default_factory=dict)

    @property
    def fragment_bytes(self) -> int:
        """The size of the largest fragment, as the syncer holds it."""
        return 4 * math.ceil(self.parameters / self.fragments)

    def memory_bytes(self) -> int:
        """Estimates the most memory that all processes need together."""
        learner = 14 * self.parameters + (16 << 20)
        return self.learners * learner + 3 * 8 * self.parameters  # the syncer keeps 8 bytes a parameter


@dataclass
class Stretch:
    """Records the measured stretch of a run. `cpu_s` is by the names of the syncer's threads."""

    seconds: float
    rounds: int
    members: int
    bytes_in: int
    bytes_out: int
    frames: int
    cpu_s: dict[str, float]
    load_cpu_s: float  # of all learners
    answer_s: list[float]  # from PULL to the last byte of the contribution
    adopt_s: list[float]  # from publishing a version to its adoption between two steps
    resident_bytes: int
    peak_bytes: int
    most_rounds_open: int
    merged_shares: list[float]  # of the whole run: merged tokens over tokens, by learner

    @property
    def cpu_total_s(self) -> float:
        return sum(self.cpu_s.values())

    @property
    def wire_bytes(self) -> int:
        return self.bytes_in + self.bytes_out

    def busiest(self) -> tuple[str, float]:
        """Returns the thread with the most to do, and the share of a core it took."""
        name = max(self.cpu_s, key=lambda key: self.cpu_s[key])
        return name, self.cpu_s[name] / self.seconds


def fleet_program() -> str:
    return str(Path(syncer_program()).with_name("diloco-fleet"))


def measure(cell: Cell) -> Stretch:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="diloco-fleet-")))
        log = folder / "events.jsonl"
        settings = {"preset": "none", "sync_every": cell.sync_every, "num_fragments": cell.fragments, **cell.settings}
        options = {"bind": "127.0.0.1:0", "event_log": log, "log_level": "warning"}
        syncer, endpoint = start_syncer(options | settings, name="syncer")
        stack.enter_context(syncer)
        fleets = [stack.enter_context(one) for one in _fleets(cell, endpoint, folder)]
        for fleet in fleets:
            fleet.wait_for("ready", timeout_s=_JOIN_S + 10)
        for fleet in fleets:
            fleet.tell("start")
        # After that, buffers and averages are what they are going to be.
        _until(lambda: min(_versions(endpoint)) >= 3, "not every fragment was merged three times")
        before = _Sample(syncer, fleets, endpoint)
        enough = sum(_versions(endpoint)) + _LEAST_ROUNDS
        time.sleep(cell.seconds)
        _until(lambda: sum(_versions(endpoint)) >= enough, f"fewer than {_LEAST_ROUNDS} rounds were merged")
        after = _Sample(syncer, fleets, endpoint)
        for fleet in fleets:
            fleet.close_stdin()
        reports = [one for fleet in fleets for one in fleet.wait_for("done", timeout_s=_JOIN_S)["learners"]]
        syncer.terminate()
        syncer.wait()
        events = [json.loads(line) for line in log.read_text().splitlines()]
    return _stretch(before, after, events, reports)


def _fleets(cell: Cell, endpoint: str, folder: Path) -> Iterator[Process]:
    for first in range(0, cell.learners, LEARNERS_PER_PROCESS):
        options = {
            "syncer": endpoint,
            "first": first,
            "learners": min(LEARNERS_PER_PROCESS, cell.learners - first),
            "of": cell.learners,
            "parameters": cell.parameters,
            "tensors": cell.fragments,
            "step-s": cell.step_s,
            "spread": cell.spread,
            "ledger-dir": folder,
            "join-s": _JOIN_S,
        }
        words = [word for name, value in options.items() for word in (f"--{name}", str(value))]
        yield Process([fleet_program(), *words], name=f"fleet from {first}")


def _versions(endpoint: str) -> list[int]:
    """Returns how often each fragment has been merged."""
    return [one["version"][1] for one in diloco.status(endpoint)["fragments"]]


def _until(holds: Callable[[], bool], failure: str, timeout_s: float = 60.0) -> None:
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        if holds():
            return
        time.sleep(0.05)
    raise TimeoutError(f"{failure} within {timeout_s:g} s")


class _Sample:
    def __init__(self, syncer: Process, fleets: list[Process], endpoint: str) -> None:
        self.status: dict[str, Any] = diloco.status(endpoint)
        self.time = time.time()
        self.cpu_s = thread_seconds(syncer.pid)
        self.load_cpu_s = sum(sum(thread_seconds(fleet.pid).values()) for fleet in fleets)
        self.resident_bytes = syncer.memory_bytes()
        self.peak_bytes = syncer.memory_bytes("VmHWM")


def thread_seconds(pid: int) -> dict[str, float]:
    """Returns a process's CPU time, summed by thread name."""
    found: dict[str, float] = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        name = (task / "comm").read_text().strip()
        found[name] = found.get(name, 0.0) + int((task / "schedstat").read_text().split()[0]) / 1e9
    return found


def _stretch(before: _Sample, after: _Sample, events: list[dict[str, Any]], reports: list[dict[str, Any]]) -> Stretch:
    began = events[0]["time"]  # of the syncer's t = 0

    def inside(event: dict[str, Any]) -> bool:
        return bool(before.time <= began + event["t"] < after.time)

    published = {
        (event["fragment"], *event["version"]): began + event["t"] for event in events if event["event"] == "published"
    }
    merges = [event for event in events if event["event"] == "merge"]
    merged_tokens: dict[str, int] = {}
    for merge in merges:
        for member in merge["members"]:
            merged_tokens[member["learner"]] = merged_tokens.get(member["learner"], 0) + member["to"] - member["from"]
    fragments = len(after.status["fragments"])
    adopt_s = [
        when - published[tuple(version)]
        for report in reports
        for *version, when in report["adopted"]
        if tuple(version) in published and before.time <= when < after.time
    ]
    here = [merge for merge in merges if inside(merge)]

    def grown(what: str, way: str) -> int:
        return int(after.status[what][way] - before.status[what][way])

    return Stretch(
        seconds=after.time - before.time,
        rounds=sum(inside(event) for event in events if event["event"] == "published"),
        members=sum(len(merge["members"]) for merge in here),
        bytes_in=grown("bytes", "in"),
        bytes_out=grown("bytes", "out"),
        frames=grown("frames", "in") + grown("frames", "out"),
        cpu_s={name: seconds - before.cpu_s.get(name, 0.0) for name, seconds in after.cpu_s.items()},
        load_cpu_s=after.load_cpu_s - before.load_cpu_s,
        answer_s=[member["answer_s"] for merge in here for member in merge["members"]],
        adopt_s=adopt_s,
        resident_bytes=after.resident_bytes,
        peak_bytes=after.peak_bytes,
        most_rounds_open=_most_open(events),
        merged_shares=[merged_tokens.get(one["id"], 0) / (one["tokens"] * fragments) for one in reports],
    )


def _most_open(events: list[dict[str, Any]]) -> int:
    most = now = 0
    for event in events:
        now += {"open": 1, "published": -1}.get(event["event"], 0)
        most = max(most, now)
    return most
