"""A proxy stops forwarding one connection while the others live. That is noticed, and a slow link is left alone."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import pytest
from island_ranks import Job
from tap import Tap

SETTINGS = {"preset": "auto", "lanes": 2, "chunk_bytes": 512}
WAYS = pytest.mark.parametrize("ways", [["up"], ["down"], ["up", "down"]], ids="+".join)


def silence_and_wait(syncer: Any, relay: Tap, name: str, from_last: int, ways: list[str]) -> None:
    syncer.wait_merges(name, 4, start=0)
    start = syncer.mark()
    victim = relay.connections[-from_last]
    for way in ways:
        victim.silence(way)
    syncer.wait_for("join", lambda event: event["learner"] == name, start=start)
    syncer.wait_merges(name, 12)


@WAYS
@pytest.mark.parametrize("from_last", [3, 2, 1], ids=["control", "lane-0", "lane-1"])
def test_a_learner_replaces_a_silent_connection(run: Any, tap: Any, from_last: int, ways: list[str]) -> None:
    syncer = run.syncer(**SETTINGS)
    relay = tap(syncer)
    learner = run.learner(relay, "a")
    silence_and_wait(syncer, relay, "a", from_last, ways)
    run.end(syncer, learner)


def island(run: Any, ranks: Callable[..., Job], *endpoints: str) -> Job:
    each = [{"syncer": endpoint} for endpoint in endpoints]
    return ranks("train", 2, each=each, how="fsdp", learner_id="island", ledger_dir=str(run.ledgers), step_s=0.02)


def end(run: Any, syncer: Any, job: Job) -> None:
    job.tell("stop")
    assert all(done["finite"] for done in job.finish())
    run.end(syncer)


@WAYS
@pytest.mark.parametrize("rank", [0, 1])
def test_an_island_replaces_a_silent_lane_of_any_rank(
    run: Any, tap: Any, ranks: Callable[..., Job], rank: int, ways: list[str]
) -> None:
    syncer = run.syncer(**SETTINGS)
    relays = [tap(syncer), tap(syncer)]
    job = island(run, ranks, *(relay.endpoint for relay in relays))
    silence_and_wait(syncer, relays[rank], "island", 1, ways)
    end(run, syncer, job)


def test_a_rank_comes_again_if_the_syncer_never_heard_of_it(run: Any, tap: Any, ranks: Callable[..., Job]) -> None:
    syncer = run.syncer(preset="auto")
    relay = tap(syncer)
    hold = relay.hold("up", message="lane")
    job = island(run, ranks, syncer.endpoint, relay.endpoint)
    hold.wait()
    syncer.wait_merges("island", 4)
    assert "[part-disconnected]" in job.wait("warning", 1)["text"]
    end(run, syncer, job)


@pytest.mark.parametrize("way", ["up", "down"])
@pytest.mark.parametrize("who", ["learner", "rank"])
def test_a_frame_that_trickles_in_for_many_timeouts_cuts_nothing(
    run: Any, tap: Any, ranks: Callable[..., Job], who: str, way: str
) -> None:
    """The link carries five bytes a second, for three timeouts."""
    syncer = run.syncer(preset="auto", heartbeat_interval_s=0.2, heartbeat_timeout_s=3)
    relay = tap(syncer)
    job = island(run, ranks, *[relay.endpoint, syncer.endpoint][:: 1 if who == "learner" else -1])
    syncer.wait_merges("island", 4, start=0)
    start = syncer.mark()
    slow = relay.hold(way, message="chunk").wait()
    for _ in range(45):
        time.sleep(0.2)
        slow.let_pass(way, 1)
    slow.release()
    syncer.wait_merges("island", 8)
    assert [event for event in syncer.events[start:] if event["event"] == "leave"] == []
    end(run, syncer, job)
