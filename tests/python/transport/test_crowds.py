"""Too many peers and too slow ones. Times are recorded for the soak report, and not asserted."""

from __future__ import annotations

import os
import socket
import statistics
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import pytest
from exact_memory import EXACT_MEMORY
from launched import until
from light import FIRST, end_light, events_of, layout_at, start_light, wait_all_merged
from raw_learner import RawLearner, hello_body
from zmtp import RawPeer, pack

from diloco._lab.testing import syncer_program

MIB = 1 << 20
PATIENT = {"heartbeat_interval_s": 1, "heartbeat_timeout_s": 600}


@contextmanager
def reading_a_kilobyte_a_second(connection: socket.socket) -> Iterator[None]:
    done = threading.Event()

    def read() -> None:
        while connection.recv(100) and not done.wait(0.1):
            pass

    thread = threading.Thread(target=read)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def test_a_slow_reader_and_200_idle_connections_hold_up_no_round(run, process, sized, record_property):
    """F136. With this grace window a round that waited for any of them would not end within the test. They come and go
    in turns, so that other load on the machine weighs on both times alike."""
    model, idle = 4 * MIB, 200
    syncer = run.syncer(env=EXACT_MEMORY, grace="fixed", grace_s=300, credit_window_bytes=MIB, **PATIENT)
    start_light(process, syncer.endpoint, 2, parameters=model // 4, step_s=0.01)
    layout, took, peaks = layout_at(syncer), {"alone": [], "beside them": []}, []

    def measure(when: str) -> None:
        start = syncer.mark()
        syncer.wait_merges(FIRST, 100, start=start)  # 25 times the model
        took[when] += [one["quorum_s"] + one["wait_s"] + one["merge_s"] for one in events_of(syncer, "merge", start)]
        peaks.append(syncer.memory_bytes("VmHWM"))

    for turn in range(sized("turns", 1, 20)):
        measure("alone")
        with ExitStack() as stack:
            slow = stack.enter_context(RawLearner(syncer.endpoint, layout, "slow", downlink_credit=1 << 40))
            slow.step()
            stack.enter_context(reading_a_kilobyte_a_second(slow.bulk.socket))
            for _ in range(idle):
                stack.enter_context(RawPeer(syncer.endpoint)).send("status")  # one that never speaks is cut after 5 s
            measure("beside them")
            assert len(events_of(syncer, "leave")) == turn
            assert len(os.listdir(f"/proc/{syncer.pid}/fd")) > idle
    for when, seconds in took.items():
        deciles = statistics.quantiles(seconds, n=10)
        record_property(f"round {when} ms (10 %/median/90 %)", "/".join(f"{1e3 * s:.1f}" for s in deciles[::4]))
    more, bound = peaks[-1] - peaks[0], 3 * model + idle * (128 << 10)
    record_property("memory above before MiB", round(more / MIB, 1))
    record_property("bound MiB", bound // MIB)
    assert more <= bound


def test_who_does_not_read_is_sent_one_window_whatever_its_hello_grants(run, process):
    """A HELLO grants the default of 8 MiB, which would hold every version that is made here."""
    window = 4096
    syncer = run.syncer(chunk_bytes=window // 4, credit_window_bytes=window, **PATIENT)
    start_light(process, syncer.endpoint, parameters=4 * window)
    with RawLearner(syncer.endpoint, layout_at(syncer), "slow", downlink_credit=8 * MIB) as slow:
        slow.bulk.expect("begin")
        syncer.wait_merges(FIRST, 12)
        slow.control.close()
        assert sum(len(message.payload) for message in slow.bulk.rest() if message.name == "chunk") == window


def test_a_crowd_returns_to_a_restarted_syncer(run, process, sized, record_property):
    """F075: everybody is back by itself, in the same incarnation, and merged."""
    count = sized("learners", 32, 500)
    old = run.syncer(max_learners=count, sync_every=4, **PATIENT)
    fleets = start_light(process, old.endpoint, count, step_s=count / 250, ledger_dir=run.ledgers)
    wait_all_merged(old, count)
    old.kill()
    new = run.restart(old)
    wait_all_merged(new, count)
    joins = events_of(new, "join")
    assert {join["incarnation"] for join in joins} == {join["incarnation"] for join in events_of(old, "join")}
    assert not events_of(new, "reject")
    record_property("joins", len(joins))
    record_property("last one back after s", round(joins[-1]["t"], 2))
    end_light(fleets)
    run.end(new)


def test_a_syncer_with_few_descriptors_turns_connections_away_and_stores_on(run, process, tmp_path):
    """F072. With durability = merge every round needs descriptors for files."""
    limited = ["prlimit", "--nofile=64", syncer_program()]
    syncer = run.syncer(
        program=limited, options=["--state-dir", str(tmp_path / "state")], durability="merge", **PATIENT
    )
    start_light(process, syncer.endpoint)
    with ExitStack() as stack:
        served = 0
        for _ in range(200):
            with suppress(ConnectionError):
                peer = stack.enter_context(RawPeer(syncer.endpoint))
                peer.send("status")
                peer.expect("status_reply")
                served += 1
        assert 0 < served < 200
        syncer.wait_merges(FIRST, 8)
    assert "[few-open-files]" in syncer.wait_line("the limit of 64 open files is too low for max_learners = 256")
    syncer.wait_merges(FIRST, 8)
    assert syncer.status()["storage"]["error"] == ""
    assert not events_of(syncer, "leave")


@pytest.mark.parametrize(("learners", "ranks"), [(8, 64), (100, 1)])
def test_max_learners_have_room_for_their_ranks_leases_and_donors(learners, ranks, syncer, cleanup):
    running = syncer(program=["prlimit", "--nofile=256:", syncer_program()], max_learners=learners, **PATIENT)
    layout = [{"name": "w", "shape": [ranks], "dtype": 0, "aliases": []}]
    island = {"ranks": ranks, "parts": ranks, "part": [[[0], [1]]]} if ranks > 1 else {}

    def connect(*message, **fields):
        peer = cleanup.enter_context(RawPeer(running.endpoint))
        peer.send(*message, **fields)
        return peer

    for index in range(1, learners + 1):
        welcome = connect("hello", pack(hello_body(layout, f"l{index}", **island)), incarnation=index).expect("welcome")
        session = {"session": welcome.header["session"], "transfer": welcome.body()["lane_token"], "parts": ranks}
        for rank in range(ranks):
            connect("lane", pack({"part": [[[rank], [1]]]}) if rank else b"", part=rank, **session)
        for _ in ("for leases", "for a donor"):
            connect("status").expect("status_reply")
    while sum(row["parts_connected"] for row in running.status()["learners"]) < learners * ranks:
        assert not events_of(running, "leave")
    late = connect("hello", pack(hello_body(layout, "late")), incarnation=learners + 1)
    assert late.expect("reject").body()["code"] == "full"


def test_reconnecting_leaks_no_descriptor(run, process, tap, sized):
    """F072. A closed socket with an unsent frame lingers for seconds, which may outlast all reconnections."""

    def descriptors():
        return sum(len(os.listdir(f"/proc/{one.pid}/fd")) for one in (syncer, fleet))

    syncer = run.syncer(**PATIENT)
    relay = tap(syncer)
    (fleet,) = start_light(process, relay.endpoint)
    syncer.wait_merges(FIRST, 2)
    before = descriptors()
    for _ in range(sized("reconnects", 12, 1000)):
        start = syncer.mark()
        relay.cut_all()
        syncer.wait_for("join", start=start)
        syncer.wait_merges(FIRST, 2)
    until(lambda: descriptors() <= before, lambda: f"{descriptors()} are open, and {before} were")
