"""Islands of real processes that are drained or get SIGTERM in mid-window."""

from __future__ import annotations

import os
import signal

import pytest
from island_ranks import TorchrunJob

import diloco

SETTINGS = {"sync_every": 12, "num_fragments": 3, "max_carry_steps": 10**6, "heartbeat_timeout_s": 5}


def assert_all_is_merged(run, syncer):
    assert syncer.wait_for("leave")["why"] == "said goodbye"
    ledger = run.end(syncer)["ledger"]
    assert ledger["merged"] == ledger["processed"] > 0, ledger


@pytest.mark.parametrize("signalled", [(), (1,), (0, 1)], ids=["drain", "one rank", "all ranks"])
@pytest.mark.parametrize("how", ["ddp", "fsdp"])
def test_no_token_is_lost(run, ranks, cleanup, how, signalled):
    syncer = run.syncer(**SETTINGS)
    job = ranks("until_drained", 2, how=how, syncer=syncer.endpoint, learner_id="a", ledger_dir=str(run.ledgers))
    cleanup.callback(job.end)
    syncer.wait_merges("a", 4, start=0)
    pids = [job.pid(rank) for rank in signalled]
    for number in (signal.SIGSTOP, signal.SIGTERM, signal.SIGCONT):  # none has left before all have their signal
        for pid in pids:
            os.kill(pid, number)
    if not signalled:
        diloco.ctl(syncer.endpoint, "drain", "a")
    for rank, ended in enumerate(job.every("exited")):
        assert ended["status"] == (-signal.SIGTERM if rank in signalled else 0), job.events("error", rank)
    assert_all_is_merged(run, syncer)


@pytest.mark.usefixtures("warm_starts")
def test_sigterm_to_torchrun_loses_no_token(run, cleanup):
    syncer = run.syncer(**SETTINGS)
    options = {"syncer": syncer.endpoint, "learner_id": "a", "ledger_dir": str(run.ledgers)}
    job = TorchrunJob("until_drained", 2, how="fsdp", workers=1, **options)
    cleanup.callback(job.close)
    job.every("joined", timeout_s=120)
    syncer.wait_merges("a", 4, start=0)
    job.process.terminate()
    job.process.wait()
    assert_all_is_merged(run, syncer)


@pytest.mark.parametrize(
    ("name", "options"), [("sigterm_after_the_last_step", {"closes": True}), ("sigterm_while_finishing", {})]
)
def test_sigterm_at_the_end_of_training_loses_no_token(run, ranks, cleanup, name, options):
    syncer = run.syncer(**SETTINGS)
    job = ranks(name, 2, syncer=syncer.endpoint, ledger_dir=str(run.ledgers), **options)
    cleanup.callback(job.end)
    assert [ended["status"] for ended in job.every("exited")] == [-signal.SIGTERM] * 2
    assert_all_is_merged(run, syncer)


def test_ranks_that_make_no_more_steps_end_by_the_signal(syncer, ranks, cleanup):
    job = ranks("sigterm_after_the_last_step", 2, syncer=syncer().endpoint, closes=False)
    cleanup.callback(job.end)
    assert [ended["status"] for ended in job.every("exited")] == [-signal.SIGTERM] * 2
    job.every("warning", lambda one: "a meet_s longer than" in one["text"])


def test_a_delivery_that_fails_is_said(syncer, ranks, cleanup):
    server = syncer(**SETTINGS)
    job = ranks("until_drained", 2, how="fsdp", syncer=server.endpoint, learner_id="a")
    cleanup.callback(job.end)
    server.wait_merges("a", 1, start=0)
    server.kill()
    os.kill(job.pid(0), signal.SIGTERM)
    job.wait("warning", where=lambda one: "has all updates: it is unreachable" in one["text"])


def test_sigterm_ends_a_hold_of_lockstep(syncer, ranks, cleanup):
    server = syncer(mode="lockstep", overlap_steps=0, sync_every=4, num_fragments=1, min_quorum=2)
    job = ranks("until_drained", 2, how="ddp", syncer=server.endpoint)
    cleanup.callback(job.end)
    job.every("joined")
    while server.status()["learners"][0]["clock"] < 4:
        pass  # there it holds for a second learner
    os.kill(job.pid(1), signal.SIGTERM)
    assert [ended["status"] for ended in job.every("exited")] == [0, -signal.SIGTERM]
    assert server.status()["ledger"]["outstanding"] == 0


@pytest.mark.usefixtures("warm_starts")
def test_a_rank_that_finishes_alone_ends_the_job(syncer, cleanup):
    """The other rank waits for its gradients. Under torchrun, where the interpreter really ends."""
    job = TorchrunJob("rank_0_finishes_alone", 2, syncer=syncer().endpoint)
    cleanup.callback(job.close)
    assert min(job.wait("done", timeout_s=120)["goodput"].values()) >= 0
    assert any("not all ranks were there" in one["text"] for one in job.events("warning"))
    job.wait("error", 1)
