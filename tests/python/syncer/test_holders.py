"""Learners that come with damaged, different or newer weights from another incarnation of the syncer."""

from __future__ import annotations

import struct
import time

import pytest
import torch
from light import FIRST, events_of, layout_at, start_light
from raw_learner import ANCHOR, RawLearner, hello_body
from zmtp import RawPeer, pack

import diloco

SETTINGS = {"num_fragments": 1, "sync_every": 4, "wire_dtype": "f32", "heartbeat_timeout_s": 60}
LAYOUT = [{"name": "w", "shape": [4, 4], "dtype": 0, "aliases": []}]


def weights(value: float) -> bytes:
    return struct.pack("<f", value) * 16


def give(raw: RawLearner, value: float, **begin) -> None:
    raw.sizes[0] = len(weights(value))
    raw.versions.setdefault(0, (0, 0))
    raw.contribute(raw.control.expect("pull"), value, kind=ANCHOR, **begin)


@pytest.fixture
def digest(syncer):
    """digest(value): what a real syncer sends with such weights."""

    def of(value: float, **settings) -> int:
        with RawLearner(syncer(**SETTINGS | settings).endpoint, LAYOUT) as raw:
            give(raw, value)
            return raw.image()[0]["digest"]

    return of


@pytest.fixture
def holder(cleanup):
    def join(server, name: str, n: int, digest: int) -> RawLearner:
        hello = {"highest_epoch": 1, "adopted": [[1, n]], "merged_to": [0], "digests": [digest]}
        raw = cleanup.enter_context(RawLearner(server.endpoint, LAYOUT, name, **hello))
        raw.versions[0] = (1, n)
        return raw

    return join


def test_an_anchor_that_has_changed_gives_way_to_an_older_one(syncer, holder, digest):
    nine, eight, server = digest(9.0), digest(8.0), syncer(**SETTINGS)
    sick, sound = holder(server, "sick", 9, nine), holder(server, "sound", 8, eight)
    give(sick, 9.000001, digest=nine)
    give(sound, 8.0, digest=eight)
    begin, image = sick.image()
    assert (begin["base"], begin["digest"], image) == ([2, 8], eight, weights(8.0))
    assert sick.control.expect("verdict").body()["readopt"]
    server.wait_line("what learner 'sick' holds as version 1.9 is not what it was sent; the newest other copy is taken")
    server.wait_line("[anchor-damaged]")


def test_the_only_copy_is_taken_although_it_has_changed(syncer, holder, digest):
    nine, server = digest(9.0), syncer(**SETTINGS)
    sick = holder(server, "sick", 9, nine)
    give(sick, 9.5, digest=nine)
    assert sick.image()[1] == weights(9.5)
    assert server.wait_for("damaged_anchor")["taken"]


def test_a_damaged_anchor_is_better_than_untrained_weights(syncer, holder, digest):
    nine, server = digest(9.0), syncer(**SETTINGS)
    sick, sound, fresh = (holder(server, *one) for one in [("sick", 9, nine), ("sound", 8, 0), ("fresh", 0, 0)])
    give(sick, 9.5, digest=nine)
    sound.control.expect("pull")
    sound.close()
    give(sick, 9.5, digest=nine)
    assert fresh.image()[1] == weights(9.5)


def test_another_downlink_is_no_damage(syncer, holder, digest):
    nine, server = digest(9.0, downlink_dtype="bf16"), syncer(**SETTINGS)
    give(holder(server, "a", 9, nine), 9.0, digest=nine)
    server.wait_for("init")
    assert not events_of(server, "damaged_anchor")


@pytest.mark.parametrize(("many", "few"), [(1.0, 2.0), (2.0, 1.0)])
def test_of_holders_that_disagree_the_most_numerous_count(syncer, holder, digest, many, few):
    common, odd, server = digest(many), digest(few), syncer(**SETTINGS)
    alone, two = holder(server, "alone", 9, odd), {name: holder(server, name, 9, common) for name in "ab"}
    line = server.wait_line("and 1 such as 'alone' hold different weights as version 1.9")
    assert "[weights-differ]" in line
    give(two[line.split("'")[1]], many, digest=common)
    assert alone.image()[1] == weights(many)


@pytest.mark.parametrize("epoch", [1, 2])
def test_a_stale_syncer_rolls_nobody_back_and_catches_up_when_restarted(syncer, process, tap, tmp_path, caplog, epoch):
    """Wire case 61: an address leads to another syncer of the run, which has gone on from older weights."""
    stale = syncer(options=["--state-dir", str(tmp_path)], **SETTINGS)
    with diloco.Learner({"w": torch.nn.Parameter(torch.zeros(4, 4))}.items(), stale.endpoint) as stayed:
        step_until(stayed, lambda: stayed.stats()["contributions_merged"])
    further = syncer(**SETTINGS)
    RawLearner(further.endpoint, LAYOUT, highest_epoch=epoch - 1).close()
    relay, weight = tap(further), torch.nn.Parameter(torch.ones(4, 4))
    with diloco.Learner({"w": weight}.items(), relay.endpoint, learner_id="a") as learner:
        behind = stale.status()["rounds_merged"]
        step_until(learner, lambda: learner.stats()["contributions_merged"] > behind + 3)
        relay.target = ("127.0.0.1", stale.port)
        relay.cut_all()
        step_until(learner, lambda: "the syncer is stale" in caplog.text)
        (held,) = learner.stats()["versions"]
        assert stale.wait_for("reject")["code"] == "stale_syncer"
        stale.wait_line("[refused-stale-syncer]")
        assert (held[0], stale.status()["epoch"]) == (epoch, 1)
        assert f"learner 'a' came with version {epoch}." in stale.status()["stale"]
        stale.kill()
        recovered = process(stale.restart).wait_for("recover")
        assert (recovered["from"], recovered["from_version"]) == ("a", list(held))
        step_until(learner, lambda: learner.stats()["versions"][0][1] > held[1])
    assert weight.eq(1).all()


def test_a_syncer_stays_stale_whatever_it_merges_and_whoever_raises_its_epoch(syncer, process, tmp_path):
    server = syncer(options=["--state-dir", str(tmp_path)], **SETTINGS)
    start_light(process, server.endpoint)
    server.wait_merges(FIRST, start=0)
    layout = layout_at(server)

    def answer(incarnation: int, n: int) -> str:
        with RawPeer(server.endpoint) as peer:
            hello = hello_body(layout, f"of {incarnation}", highest_epoch=2, adopted=[[2, n]], merged_to=[0])
            peer.send("hello", pack(hello), incarnation=incarnation)
            return peer.receive().name

    diloco.ctl(server.endpoint, "pause", timeout_s=30)
    further = server.status()["rounds_merged"] + 3
    assert answer(1, further) == "reject"
    diloco.ctl(server.endpoint, "resume", timeout_s=30)
    server.wait_merges(FIRST, further + 2, start=0)
    assert [answer(1, further), answer(2, 0), answer(3, 10**6)] == ["reject", "welcome", "reject"]
    assert server.status()["epoch"] == 3


def step_until(learner: diloco.Learner, done) -> None:
    while not done():
        learner.step()
        time.sleep(0.002)  # the pace of a step
