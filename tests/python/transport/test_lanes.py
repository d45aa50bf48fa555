"""Several bulk connections of one learner, and connections that a middle box forgets (F061)."""

import time

import pytest
from tap import Tap

pytestmark = pytest.mark.timeout(180)

LANES = 3
SMALL = {"chunk_bytes": 512, "credit_window_bytes": 2048, "lanes": LANES}  # a fragment is some dozens of chunks
SMALL |= {"heartbeat_timeout_s": 30}  # connections are counted, so none may be made again because of a stall


def test_a_learner_opens_as_many_lanes_and_all_of_them_carry_chunks(run, tap):
    syncer = run.syncer(**SMALL)
    relay = tap(syncer)
    a, b = run.learner(relay, "a"), run.learner(syncer, "b", seed=1)
    syncer.wait_merges("a", 8, start=0)
    control, *lanes = relay.connections
    assert len(lanes) == LANES
    assert control.count("up", "chunk") == control.count("down", "chunk") == 0
    for lane in lanes:
        assert lane.count("up", "lane") == 1
        assert lane.count("up", "chunk") > 0
        assert lane.count("down", "chunk") > 0
    run.end(syncer, a, b)  # the audit is exact


def test_the_loss_of_one_lane_is_noticed_and_survived(run, tap):
    syncer = run.syncer(**SMALL)
    relay = tap(syncer)
    a, b = run.learner(relay, "a"), run.learner(syncer, "b", seed=1)
    syncer.wait_merges("a", 2, start=0)
    start = syncer.mark()
    hold = relay.hold("up", message="chunk", at=200)
    hold.wait().cut()
    syncer.wait_for("join", lambda event: event["learner"] == "a", start=start)
    syncer.wait_merges("a", 4)
    assert len(relay.connections) == 2 * (1 + LANES)
    run.end(syncer, a, b)


def test_a_flow_that_is_idle_is_not_forgotten(run, cleanup, sized):
    """F061: a middle box forgets flows after a while without traffic; a step takes longer than that. Signs of life pass
    on every connection, so none is idle. A stall of the relay looks like silence, so the limit is well above one."""
    limit_ms, silences = sized("idle ms until a flow is forgotten", 2500, 30_000), sized("silences", 2, 4)
    beat = {} if limit_ms > 20_000 else {"heartbeat_interval_s": 0.2}
    syncer = run.syncer(**{"heartbeat_interval_s": 1.0, "heartbeat_timeout_s": 10.0, "lanes": 2} | beat)
    relay = cleanup.enter_context(Tap(syncer.endpoint, forgets_after_s=limit_ms / 1000))
    a = run.learner(relay, "a", step_time_s=0.01)
    syncer.wait_merges("a", 2, start=0)
    for _ in range(silences):
        mark = a.mark()
        a.tell("idle")
        a.wait_for("idle", start=mark)
        time.sleep(1.5 * limit_ms / 1000)  # the silence itself
        a.tell("go")
        syncer.wait_merges("a", 2)
    assert not [one.index for one in relay.connections if one.forgotten]
    assert len(relay.connections) == 3  # the first ones
    run.end(syncer, a)
