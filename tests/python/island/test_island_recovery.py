"""Recovery, snapshots and draining among real processes, between islands of different shapes."""

from __future__ import annotations

import json
import shutil
import signal
import zlib
from pathlib import Path

import pytest
import torch
from launched import until

import diloco
from diloco._checkpoint.copies import ranked_copies
from diloco._checkpoint.mapped import MappedWeights
from diloco._checkpoint.store import Store
from diloco._launcher.sites.client import SyncerClient
from diloco._launcher.state.site_copy import record_of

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
    a = island(live, "a", "alone", 1, steps=100, dies_after=3)  # the index, and the first parameter in two chunks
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


@pytest.mark.parametrize(("how", "fails"), [("fsdp", 0), ("ddp", 1)])
def test_an_island_keeps_its_state_if_one_rank_fails_and_the_other_is_stuck(syncer, island, tmp_path, how, fails):
    live = syncer(**SETTINGS, mode="lockstep")
    job = island(live, "a", how, 2, steps=10, out=str(tmp_path), fails=fails)
    moments = job.wait("trained")["moments"]
    job.wait("failed", fails)
    job.end()
    first, second = island(live, "a", how, 2, out=str(tmp_path)).every("recovered")
    assert (first["step"], first["moments"], second["moments"]) == (10, moments, moments)
    assert first["at"] == second["at"] - 100 in (4, 8)  # The own objects are those of a sync.


def test_the_exit_checkpoint_may_take_longer_than_the_process_groups_timeout(syncer, ranks, tmp_path):
    job = ranks("writing_slowly", 2, syncer=syncer(**SETTINGS).endpoint, out=str(tmp_path), write_s=8, timeout_s=5)
    assert len(job.finish()) == 2


def test_an_fsdp2_island_may_evaluate_before_it_joins(syncer, ranks):
    job = ranks("evaluating_first", 2, syncer=syncer(**SETTINGS).endpoint)
    assert [report["steps"] for report in job.finish()] == [1, 1]


def test_an_own_object_that_one_rank_cannot_store_at_the_end_keeps_its_earlier_state(syncer, island, tmp_path):
    live = syncer(**SETTINGS, mode="lockstep")
    island(live, "a", "ddp", 2, steps=10, out=str(tmp_path), loses_data=1).every("closed")
    first, second = island(live, "a", "ddp", 2, out=str(tmp_path)).every("recovered")
    assert first["step"] == 10 and first["at"] == second["at"] - 100 in (4, 8)


def test_a_stored_sample_in_which_one_rank_lacks_its_own_objects_opens(syncer, island, tmp_path):
    shutil.copytree(Path(__file__).parents[2] / "released/standby-1", tmp_path / "state/learners")
    other = island(live := syncer(**SETTINGS), "b", "alone", 1, steps=10)  # A new run would start fresh.
    live.wait_merges("b", 3, start=0)
    drain(live, "b", other)
    first, second = island(live, "a", "ddp", 2, out=str(tmp_path)).every("recovered")
    assert (first["step"], first["at"], second["at"]) == (10, 8, 108)
    assert first["moments"] == second["moments"] and first["moments"][:2] == [2783246846, 264738557]


@pytest.fixture
def joined(ranks, cleanup, tmp_path):
    def start(live, how, size, **options):
        (tmp_path / "timeline-a").mkdir(exist_ok=True)
        (tmp_path / "timeline-a/run.json").write_text(
            json.dumps(record_of(SyncerClient(live.endpoint, None).in_detail()))
        )
        job = ranks("at_a_joined_site", size, how=how, syncer=live.endpoint, out=str(tmp_path), **options)
        cleanup.callback(job.end)
        return job

    return start


@pytest.mark.parametrize(("how", "size"), [("hsdp", 4), ("tp", 2), ("split", 2), ("pipeline", 2)])
def test_an_island_of_any_shape_keeps_the_global_weights_and_its_state(syncer, joined, tmp_path, how, size):
    live = syncer(**SETTINGS, heartbeat_interval_s=0.5, heartbeat_timeout_s=3)
    job = joined(live, how, size)
    live.wait_merges("lyon.learner-0", 6, start=0)
    diloco.snapshot(live.endpoint, tmp_path / "s", learners="learner-*")
    states, weights = (Store(tmp_path / "timeline-a" / name) for name in ("state/learners/lyon.learner-0", "weights"))
    (state,) = until(lambda: weights.checkpoints() and [one for one in states.checkpoints() if one.names])
    assert len(state.objects("optimizer")) == size
    diloco.ctl(live.endpoint, "drain", "lyon.learner-0")
    held, copy = job.finish()[0]["sums"], ranked_copies(weights)[0]
    assert {name: zlib.crc32(MappedWeights(copy.path).tensor(name)) for name in held} == held and len(held) == 6


def test_a_large_island_that_is_killed_continues_from_its_rounded_moments(syncer, joined, tmp_path):
    live = syncer(**SETTINGS, heartbeat_interval_s=0.5, heartbeat_timeout_s=3)
    job = joined(live, "fsdp", 2, large=True)
    given = job.wait("trained")["moments"]
    live.wait_merges("lyon.learner-0", 6, start=0)
    assert list(diloco.snapshot(live.endpoint, tmp_path / "s")["learners"]) == ["lyon.learner-0"]
    states, weights = (Store(tmp_path / "timeline-a" / name) for name in ("state/learners/lyon.learner-0", "weights"))
    until(lambda: weights.checkpoints() and states.checkpoints())
    job.end()
    got = joined(live, "fsdp", 3, large=True).wait("recovered")["moments"]
    assert got == [torch.tensor(one).bfloat16().tolist() for one in given] != given


def test_a_sharded_island_at_another_site_gets_no_moments(syncer, joined):
    live = syncer(**SETTINGS)
    assert joined(live, "fsdp", 2).wait("trained")["moments"]
    live.wait_merges("lyon.learner-0", 3, start=0)
    job = joined(live, "fsdp", 3, name="oslo.learner-0")
    got = job.wait("recovered")
    assert (got["source"], got["moments"]) == ("donor", []) and job.wait("trained")["moments"]
