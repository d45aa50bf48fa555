"""DDP islands whose ranks split the work (split_replicas=True), on the CPU. test_device.py has them on a device."""

from __future__ import annotations

import os
import signal

import pytest
from launched import until

import diloco

# The global weights move by half of each pseudo-gradient, so a rank that missed the rows of another would show.
HALF = {"merge": "mean", "outer_optimizer": "sgd", "outer_lr": 0.5, "wire_dtype": "f32", "downlink_dtype": "f32"}
SETTINGS = HALF | {"sync_every": 4, "num_fragments": 4, "max_carry_steps": 10**6}


@pytest.fixture
def start(ranks, cleanup):
    def begin(program, size, live, **options):
        job = ranks(program, size, syncer=live.endpoint, **options)
        cleanup.callback(job.end)
        return job

    return begin


def counted(job):
    """The steps that each rank's model has, and the ranks' reports. Rank 0 reports after all others have ended."""
    local = [one["local"] for one in job.every("trained")]
    for rank in range(1, job.ranks):
        job.wait("exited", rank)
    job.tell("read")
    reports = job.finish()
    assert all(report["seen"] == reports[0]["seen"] for report in reports)
    return local, reports[0]


@pytest.mark.parametrize("mode", ["decoupled", "lockstep"])
def test_ranks_send_their_rows_and_each_sees_the_whole_model_at_every_step(syncer, start, mode):
    live = syncer(**SETTINGS, mode=mode, overlap_steps=1)
    job = start("counting", 3, live, steps=24, device_buffer_bytes=1 << 20)
    local, report = counted(job)
    assert local == [[12]] * 3 and report["anchors"] == [12]
    assert mode == "decoupled" or len({anchors for _, anchors in report["seen"]}) > 12
    assert not [one for one in job.events("warning") if "split_replicas" in one["text"]]


def test_the_checkpoint_of_rank_0_alone_resumes_at_another_world_size(syncer, start, tmp_path):
    live = syncer(**SETTINGS | {"mode": "lockstep", "num_fragments": 1, "overlap_steps": 0})
    local, report = counted(start("counting", 3, live, steps=6, save=str(tmp_path / "a.pt")))
    assert local == [[4]] * 3 and report["anchors"] == [2]
    local, report = counted(start("counting", 2, live, steps=6, load=str(tmp_path / "a.pt")))
    assert local == [[6]] * 2 and report["anchors"] == [6]


def test_a_snapshot_has_the_unmerged_work_of_all_ranks(syncer, start, tmp_path):
    old = syncer(**SETTINGS)
    diloco.ctl(old.endpoint, "pause")
    job = start("counting", 3, old, steps=6, stays=True)
    job.every("trained")
    assert old.status()["learners"][0]["parts"] == 3
    assert diloco.snapshot(old.endpoint, tmp_path / "s")["missing"] == {}
    job.end()
    new = syncer(options=["--from-snapshot", str(tmp_path / "s")], **SETTINGS)
    local, _ = counted(start("counting", 2, new, steps=2, snapshot=str(tmp_path / "s")))
    assert local == [[4]] * 2


def test_optimizer_state_passes_from_one_such_island_to_another(syncer, start):
    live = syncer(**SETTINGS)
    moments = start("recovering", 2, live, how="split", steps=8, learner_id="a").wait("trained")["moments"]
    live.wait_merges("a", 2, start=0)
    for found in start("recovering", 2, live, how="split", learner_id="b").every("recovered"):
        assert (found["source"], found["moments"]) == ("donor", moments)


def test_sigterm_to_one_rank_loses_no_token(syncer, start):
    live = syncer(**SETTINGS | {"sync_every": 12})
    job = start("until_drained", 2, live, how="split", learner_id="a")
    live.wait_merges("a", 4, start=0)
    os.kill(job.pid(1), signal.SIGTERM)
    assert [ended["status"] for ended in job.every("exited")] == [0, -signal.SIGTERM]
    until(lambda: (ledger := live.status()["ledger"])["merged"] == ledger["processed"] > 0)


def test_poison_in_one_rank_resets_all(syncer, start):
    live = syncer(**SETTINGS)
    job = start("train", 2, live, how="split", kind="adamw", learner_id="a", step_s=0.004)
    live.wait_merges("a", 2, start=0)
    job.tell("poison:1")
    resets = job.every("warning", lambda event: "inner optimizer's state is reset for" in event["text"])
    assert resets[0]["step"] == resets[1]["step"]
    live.wait_merges("a", 8)
    job.tell("stop")
    assert all(done["finite"] for done in job.finish())


def test_ranks_that_drift_apart_raise(syncer, start):
    job = start("drifting", 2, syncer(**SETTINGS))
    for error in job.every("error"):
        assert error["type"] == "ValueError" and "ranks 0, 1 of this island have different values" in error["text"]


def test_ranks_that_cannot_split_the_work_say_why(syncer, start):
    job = start("not_split", 2, syncer(**SETTINGS))
    job.finish()
    for why in ("different parts of the model", "begin with different values", "rank 1 has no shared memory: it is on"):
        job.every(
            "warning", lambda event, why=why: "split_replicas has no effect" in event["text"] and why in event["text"]
        )
    assert any("[replicas-not-split]" in event["text"] for event in job.events("warning"))
