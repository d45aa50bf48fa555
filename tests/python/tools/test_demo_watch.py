"""Reading along a running demo: growing files, half lines, and how events become the record."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest

from diloco._lab.demo.plan import DemoFolder
from diloco._lab.demo.record import DemoRecord, ProcessRecord
from diloco._lab.demo.watch import Watcher
from diloco._lab.workload.tail import Tail


def append(path: Path, *values: dict[str, Any]) -> None:
    with path.open("a") as file:
        for value in values:
            file.write(json.dumps(value) + "\n")


def test_tail_gives_whole_lines_once(tmp_path: Path) -> None:
    path = tmp_path / "log"
    tail = Tail(path)
    assert tail.read() == []
    path.write_text('{"event": "a"}\n{"event"')
    assert tail.read() == [{"event": "a"}]
    assert tail.read() == []
    with path.open("a") as file:
        file.write(': "b"}\n')
    assert tail.read() == [{"event": "b"}]


def watched(tmp_path: Path) -> tuple[Watcher, ProcessRecord]:
    watcher = Watcher(DemoRecord(seed=0, steps=60), DemoFolder(tmp_path))
    (tmp_path / "run").mkdir()
    append(tmp_path / "learner-0.progress", {"event": "started", "t": watcher.origin, "pid": 7})
    watcher.poll()
    return watcher, watcher.record.processes[0]


def test_progress_becomes_steps(tmp_path: Path) -> None:
    watcher, process = watched(tmp_path)
    at = watcher.origin
    step = {"event": "step", "busy_s": 0.1, "inside_s": 0.001, "gap_s": 0.1}
    append(
        tmp_path / "learner-0.progress",
        {"event": "joined", "t": at + 1},
        {**step, "t": at + 2, "step": 1, "tokens": 10},
        {**step, "t": at + 3, "step": 2, "tokens": 20},
    )
    watcher.poll()
    assert process.joined_s == pytest.approx(1)
    assert [(s.step, s.tokens) for s in process.steps] == [(1, 10), (2, 20)]
    assert process.steps[1].t == pytest.approx(3)
    assert [watcher.record.tokens(until=t) for t in (0.5, 2.5, 9.0)] == [0, 10, 20]
    append(tmp_path / "learner-0.progress", {"event": "closed", "t": at + 4})
    watcher.poll()
    assert process.ended_s == pytest.approx(4)


def test_events_become_rounds_on_the_runs_clock(tmp_path: Path) -> None:
    watcher, process = watched(tmp_path)
    member = {"learner": "learner-0", "incarnation": "0f", "from": 10, "to": 40, "steps": 3, "clock": 9, "weight": 1.0}
    append(
        tmp_path / "run/events.jsonl",
        {"event": "start", "t": 0.0, "time": time.time() - watcher.now() + 1.0},
        {"event": "plan", "t": 0.6, "fragments": [{}, {}, {}]},
        {"event": "join", "t": 0.7, "learner": "learner-0", "incarnation": "0f", "host": "h", "pid": 7},
        {"event": "open", "t": 0.8, "round": 1, "fragment": 2},
        {
            "event": "merge",
            "t": 4.0,
            "round": 1,
            "fragment": 2,
            "version": [1, 1],
            "members": [member],
            "reason": "all_present",
            "wait_s": 0.25,
        },
    )
    watcher.poll()
    assert watcher.record.fragments == 3
    assert process.incarnation == "0f"
    (merged,) = watcher.record.rounds
    assert merged.t == pytest.approx(5.0, abs=0.01)
    assert (merged.fragment, merged.members[0].tokens) == (2, 30)
