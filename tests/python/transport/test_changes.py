"""Compressed downlink between real processes: a learner follows changes, or is sent the whole if it has missed one.

Whoever has adopted a version holds what everybody else holds who has, to the bit: a whole version *is* the syncer's
shadow, so whoever followed changes to it must have arrived at the same.
"""

import random

import pytest
from tiny_learner import TinyLearner
from toys import LOCKSTEP

import diloco
from diloco._lab.testing import SyncerProcess

pytestmark = pytest.mark.timeout(300)


class Held:
    """Anchors by fragment and version, as learners tell them."""

    def __init__(self, syncer: SyncerProcess) -> None:
        self.fragments = [fragment["tensors"] for fragment in syncer.wait_for("plan", start=0)["fragments"]]
        self.anchors: dict[tuple[int, int, int], tuple[str, list[str]]] = {}
        self.compared = 0

    def ask(self, *learners: TinyLearner) -> None:
        marks = [one.mark() for one in learners]
        for one in learners:
            one.tell("idle")
        for one, mark in zip(learners, marks, strict=True):
            told = one.wait_for("idle", start=mark)
            for fragment, (epoch, n) in enumerate(told["versions"]):
                digests = [told["anchors"][name] for name in self.fragments[fragment]]
                who, first = self.anchors.setdefault((fragment, epoch, n), (one.name, digests))
                assert digests == first, f"fragment {fragment} version {epoch}.{n}: {who} and {one.name} differ"
                self.compared += who != one.name
        for one in learners:
            one.tell("go")


@pytest.mark.parametrize("downlink", ["int8", "int4"])
def test_the_anchor_is_the_shadow_whatever_is_lost(downlink, run, tap, sized, record_property):
    syncer = run.syncer(downlink_dtype=downlink)
    relays = {name: tap(syncer) for name in "abc"}
    incarnations = dict.fromkeys("abc", 0)

    def start(name: str) -> TinyLearner:
        incarnations[name] += 1
        return run.learner(relays[name], name, seed=ord(name), width=64)

    learners = {name: start(name) for name in "abc"}
    for name in "abc":
        syncer.wait_merges(name, 2, start=0)
    held, dice = Held(syncer), random.Random(downlink)
    for _ in range(sized("losses", 6, 120)):
        name = dice.choice("bc")  # a goes on
        loss = dice.choice(["cut", "torn", "paused", "killed"])
        if loss == "cut":
            relays[name].cut_all()
        elif loss == "torn":
            relays[name].hold("down", message="chunk", at=dice.randint(1, 3000)).wait().cut()
        elif loss == "paused":
            learners[name].pause()
            syncer.wait_merges("a", 6)
            learners[name].resume()
        else:
            learners[name].kill()
            learners[name] = start(name)
        syncer.wait_merges(name, dice.randint(1, 6))
        held.ask(*learners.values())
    downlink_status = syncer.status()["downlink"]
    record_property("downlink", downlink_status)
    assert held.compared > 0
    assert downlink_status["changes"] > 0
    assert downlink_status["images"] >= len(held.fragments) * sum(incarnations.values())
    report = run.end(syncer, *learners.values())
    assert report["learners"]["a"]["fragments_merged"] == report["fragments"]


def test_a_syncer_that_lost_everything_goes_on_from_the_shadow(run):
    syncer = run.syncer(downlink_dtype="int4")
    learners = [run.learner(syncer, name, seed=i) for i, name in enumerate("ab")]
    for one in learners:
        syncer.wait_merges(one.learner_id, 4, start=0)
    held = Held(syncer)
    held.ask(*learners)
    syncer.kill()
    again = run.restart(syncer)
    for one in learners:
        again.wait_merges(one.learner_id, 4, start=0)
    held.ask(*learners)
    assert again.status()["downlink"]["changes"] > 0
    run.end(again, *learners)


def test_islands_of_every_kind_follow_changes(ranks):
    steps, merges = 12, 3
    with diloco.Syncer(**LOCKSTEP | {"downlink_dtype": "int8", "min_quorum": 3}, shutdown_s=0.5) as syncer:
        jobs = [
            ranks("train", size, how=how, syncer=syncer.endpoint, learner_id=how, data=n, steps=steps)
            for n, (how, size) in enumerate([("fsdp", 2), ("ddp", 2), ("alone", 1)])
        ]
        for job in jobs:
            assert job.finish()[0]["stats"]["contributions_merged"] == merges
        sent = syncer.status()["downlink"]
    assert sent == {"images": 3, "changes": 3 * merges}


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"downlink_dtype": "int7"}, "one of f32, bf16, param, int8, int4"),
        ({"downlink_dtype": "sign1"}, "write downlink_dtype = int4 and downlink_bits = 1"),
        ({"wire_dtype": "int2"}, "write wire_dtype = int4 and wire_bits = 2"),
        (
            {"downlink_dtype": "int8", "trigger": "arrival", "grace": "none"},
            "downlink_dtype = int8 needs trigger = due",
        ),
    ],
)
def test_what_makes_no_sense_is_refused(settings, text):
    with pytest.raises(ValueError, match=text):
        diloco.Syncer(preset="none", **settings)


@pytest.mark.parametrize("kinds", [(("fsdp", 3), ("ddp", 2), ("alone", 1)), (("hsdp", 4),)], ids=["mixed", "hsdp"])
def test_with_int4_both_ways_a_sharded_island_moves_little_and_trains_with_the_others(ranks, kinds):
    """The larger matrix is split into row ranges, and no rank's rows begin with a block."""
    steps, every = 16, 2
    settings = {"wire_dtype": "int4", "downlink_dtype": "int4", "merge": "mean", "adopt": "rebase", "lanes": 2}
    settings |= {
        "mode": "lockstep",
        "sync_every": every,
        "overlap_steps": 0,
        "num_fragments": 2,
        "chunk_bytes": 1 << 16,
    }
    with diloco.Syncer(preset="none", min_quorum=len(kinds), shutdown_s=0.5, **settings) as syncer:
        jobs = [
            ranks("count_up", size, how=how, syncer=syncer.endpoint, learner_id=how, steps=steps) for how, size in kinds
        ]
        for job in jobs:
            job.tell("go")
        islands = [job.finish() for job in jobs]
    assert len({report["digest"] for reports in islands for report in reports}) == 1
    # One sync's rounding is left: a tenth of 2 of the 16 steps, in each direction.
    assert islands[0][0]["error"] < 0.03
    syncs = steps // 2 // every
    assert 1.0 < sum(report["traffic"] for report in islands[0]) / syncs / islands[0][0]["numel"] <= 1.2
