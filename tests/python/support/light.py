"""Learners without torch (`diloco-fleet`): real ones that start in milliseconds, for tests of the syncer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zmtp import RawPeer

from diloco._lab.bench.fleet_cell import LEARNERS_PER_PROCESS, fleet_program
from diloco._lab.testing import Process, SyncerProcess

FIRST = "light-000"


def start_light(
    process: Callable[..., Any], endpoint: str, count: int = 1, *, place: Any = None, env: Any = None, **options: object
) -> list[Process]:
    """Processes with `count` learners in all, which have joined and train. `process` is the fixture."""
    fleets = []
    for first in range(0, count, LEARNERS_PER_PROCESS):
        given = {"syncer": endpoint, "first": first, "learners": min(LEARNERS_PER_PROCESS, count - first), "of": count}
        given |= {"parameters": 1024, "tensors": 4, "step_s": 0.005, **options}
        words = [f"--{name.replace('_', '-')}={value}" for name, value in given.items()]
        fleets.append(process(Process, [fleet_program(), *words], name=f"fleet {first}", place=place, env=env))
        fleets[-1].wait_for("ready")
    for fleet in fleets:
        fleet.tell("start")
    return fleets


def end_light(fleets: list[Process]) -> None:
    for fleet in fleets:
        fleet.close_stdin()
    for fleet in fleets:
        assert fleet.wait() == 0, fleet.tail()


def wait_all_merged(syncer: SyncerProcess, count: int) -> None:
    for number in range(count):
        syncer.wait_merges(f"light-{number:03}", start=0)


def events_of(syncer: SyncerProcess, kind: str, start: int = 0) -> list[dict[str, Any]]:
    return [event for event in syncer.events[start:] if event["event"] == kind]


def layout_at(syncer: SyncerProcess) -> list[dict[str, Any]]:
    """The layout of the run, for a learner written by hand."""
    with RawPeer(syncer.endpoint) as peer:
        peer.send("probe", flags=1)
        return peer.expect("probe_reply").body()["layout"]
