"""Recovery, snapshots and draining among real processes, between islands of different shapes."""

from __future__ import annotations

import signal

import pytest

import diloco

SETTINGS = {"sync_every": 4, "num_fragments": 3, "outer_optimizer": "sgd", "outer_lr": 1, "max_carry_steps": 10**6}


@pytest.fixture
def island(ranks, cleanup):
    def start(live, name, how, size, **options):
        job = ranks("recovering", size, how=how, syncer=live.endpoint, learner_id=name, **options)
        cleanup.callback(job.end)
        return job

    return start


def drain(live, name, job):
    diloco.ctl(live.endpoint, "drain", name)
    assert len({report["steps"] for report in job.finish()}) == 1


def test_moments_pass_between_islands_of_any_sharding_and_islands_are_drained(syncer, island):
    live = syncer(**SETTINGS)
    name, donor = "first", island(live, "first", "fsdp", 2, steps=8)
    for how, size in [("ddp", 2), ("fsdp", 3), ("alone", 1)]:
        moments = donor.wait("trained")["moments"]
        live.wait_merges(name, 2, start=0)
        job = island(live, how, how, size, steps=3)
        for found in job.every("recovered"):
            assert (found["source"], found["learners"], found["moments"]) == ("donor", [name], moments)
        drain(live, name, donor)
        name, donor = how, job


def test_a_donor_is_killed_in_mid_transfer_and_another_goes_on_from_there(syncer, island):
    live = syncer(**SETTINGS)
    diloco.ctl(live.endpoint, "pause")  # both begin in a new run
    a = island(live, "a", "alone", 1, steps=100, dies_after=3)  # the index, and the first parameter in two parcels
    first = a.wait("trained")["moments"]
    second = island(live, "b", "alone", 1, steps=5).wait("trained")["moments"]
    diloco.ctl(live.endpoint, "resume")
    live.wait_merges("a", 3)
    diloco.ctl(live.endpoint, "pause")
    began = {row["id"]: row["clock"] for row in live.status()["learners"]}
    while any(row["clock"] < began[row["id"]] + 20 for row in live.status()["learners"]):
        pass  # both take up the last versions
    found = island(live, "c", "alone", 1).wait("recovered")
    assert a.wait("exited")["status"] == -signal.SIGKILL
    assert (found["source"], found["learners"]) == ("donor", ["a", "b"])
    assert found["moments"] == first[:1] + second[1:]


@pytest.mark.parametrize(("before", "after"), [(("ddp", 2), ("fsdp", 2)), (("fsdp", 2), ("fsdp", 3))], ids=str)
def test_an_island_begins_from_a_snapshot_in_another_shape(syncer, island, tmp_path, before, after):
    old = syncer(**SETTINGS)
    diloco.ctl(old.endpoint, "pause")  # all its work is its own
    job = island(old, "a", *before, steps=8)
    trained = job.every("trained")
    assert diloco.snapshot(old.endpoint, tmp_path / "s")["missing"] == {}
    job.end()
    new = syncer(options=["--from-snapshot", str(tmp_path / "s")], **SETTINGS)
    job = island(new, "a", *after, steps=3, snapshot=str(tmp_path / "s"))
    for rank, found in enumerate(job.every("recovered")):
        assert (found["source"], found["moments"]) == ("snapshot", trained[0]["moments"])
        assert found["weights"] == pytest.approx(trained[0]["weights"], abs=1e-4)
        assert found["at"] == 100 * rank + (8 if before[1] == after[1] else 0)
    job.every("trained")
    new.wait_merges("a", 3, start=0)
