"""The fitted preset in real processes: islands on slow links, replay, orders and stored runs."""

import json
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from island_rejoin import fingerprint
from launch import run_diloco
from launched import until
from slow_downlink import slow_downlink

import diloco

RELEASED = Path(__file__).parents[2] / "released"


def merges(log):
    return [event for event in map(json.loads, log.read_text().split("\n")[:-1]) if event["event"] == "merge"]


def coarse_rounds(log, members):
    coarse = (merge for merge in merges(log) if "coarseness" in merge)
    return sum(sum("coarseness" in one for one in merge["members"]) == members for merge in coarse)


def assert_replays(log, capture):
    done = run_diloco("replay", log, "--capture", capture)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(300)
@pytest.mark.parametrize("dimensions", [(0, 1), (None, 0)], ids=str)
def test_islands_change_to_fewer_bits_and_end_with_the_same_bits(ranks, tmp_path, dimensions):
    log, capture, hurry = tmp_path / "log", tmp_path / "capture", tmp_path / "hurry"
    settings = {"preset": "auto", "sync_every": 3, "num_fragments": 4, "max_tokens": 10**6, "min_quorum": 2}
    settings["max_tokens_per_step"] = 2 * 10**6  # In a hurry, one step spends the budget.
    with (
        diloco.Syncer(event_log=log, capture=capture, chunk_bytes=16384, **settings) as syncer,
        slow_downlink(syncer.endpoint, 35_000, up_bytes_per_s=35_000) as address,
    ):
        jobs = [ranks("rejoining", 2, syncer=address, name=str(d), dimension=d, hurry=str(hurry)) for d in dimensions]
        for job in jobs:
            job.wait("joined")
        until(lambda: coarse_rounds(log, members=2) >= 8, lambda: str(syncer.status()["fitted"]))
        hurry.touch()
        assert {one["weights"] for job in jobs for one in job.finish()} == {fingerprint(syncer.weights())}
    assert_replays(log, capture)


def test_a_learner_alone_loses_nothing_to_few_bits_also_through_a_snapshot(tmp_path):
    """With a plain mean its weights stay those of training alone."""
    plain = {"preset": "auto", "merge": "mean", "outer_optimizer": "sgd", "outer_lr": 1, "outer_momentum": 0}
    plain |= {"downlink_dtype": "f32", "sync_every": 3, "max_carry_steps": 10**6, "chunk_bytes": 1024}
    log, model, gradient = tmp_path / "log", torch.nn.Linear(128, 256, bias=False), torch.randn(256, 128)
    alone = model.weight.detach().clone()

    def join(address):
        return diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=1e-4), model, address, learner_id="a")

    def step_until(done):
        while not done():
            model.weight.grad = gradient
            optimizer.step()
            time.sleep(0.02)  # the pace of a step

    with (
        diloco.Syncer(event_log=log, shutdown_s=0.1, **plain) as syncer,
        slow_downlink(syncer.endpoint, 400_000, up_bytes_per_s=20_000) as address,
        ThreadPoolExecutor() as beside,
    ):
        optimizer = join(address)
        step_until(lambda: sum("coarseness" in merge["members"][0] for merge in merges(log)) >= 2)
        taken = beside.submit(diloco.snapshot, syncer.endpoint, tmp_path / "snapshot")
        step_until(taken.done)
        taken.result()
        optimizer.close()
    with diloco.Syncer(from_snapshot=tmp_path / "snapshot", shutdown_s=0.1, **plain) as syncer:
        optimizer = join(syncer.endpoint)
        steps = optimizer.recover(snapshot=tmp_path / "snapshot").step
        optimizer.close()
        assert syncer.status()["settings"]["fit"] == "true"
    for _ in range(steps):  # one by one, since the roundings of thousands of steps add up
        alone.add_(gradient, alpha=-1e-4)
    torch.testing.assert_close(model.weight.detach(), alone, rtol=0, atol=2e-5)


@pytest.mark.parametrize("wrapped", [True, False])
def test_muon_beside_adamw_is_found_and_its_merges_replay(tmp_path, wrapped):
    log, capture, model = tmp_path / "log", tmp_path / "capture", torch.nn.Linear(16, 16)
    inner = [torch.optim.AdamW([model.bias]), torch.optim.Muon([model.weight])]
    with diloco.Syncer(preset="auto", event_log=log, capture=capture, shutdown_s=0.1) as syncer:
        ours = (
            diloco.DiLoCoOptimizer(inner, model, syncer.endpoint) if wrapped else diloco.Learner(model, syncer.endpoint)
        )

        def step():
            model(torch.randn(4, 16)).square().mean().backward()
            for one in [ours] if wrapped else [*inner, ours]:
                one.step()

        until(lambda: step() or sum("iso_gain" in merge for merge in merges(log)) >= 2)
        ours.close()
        assert all("iso_gain" in merge for merge in merges(log))
        assert re.search("chosen by the preset: .*sync_every = 8", run_diloco("status", syncer.endpoint).stdout)
    assert_replays(log, capture)


def test_an_order_fixes_a_value_beyond_a_restart_and_so_does_a_learner(tmp_path):
    with diloco.Syncer(preset="auto", state_dir=tmp_path, shutdown_s=0.1) as syncer:
        before = syncer.status()["fitted"]
        with diloco.Learner(torch.nn.Linear(2, 2), syncer.endpoint, wire_dtype="int4"):
            assert diloco.ctl(syncer.endpoint, outer_lr=0.7) == "outer_lr = 0.7 (was the preset's choice until now)"
        assert before.keys() - syncer.status()["fitted"] == {"outer_lr", "wire_bits"}
    with diloco.Syncer(preset="auto", state_dir=tmp_path, shutdown_s=0.1) as syncer:
        assert before.keys() - syncer.status()["fitted"] == {"outer_lr"}


@pytest.mark.parametrize("shard", ["0/2", "0/1"])
def test_a_released_run_keeps_its_settings_until_fit_is_given(tmp_path, shard):
    state = shutil.copytree(RELEASED / "d5b3c54" / "run" / "state", tmp_path / "state")

    def fits(**given):
        with diloco.Syncer(preset="auto", num_fragments=2, state_dir=state, shard=shard, **given) as syncer:
            return bool(syncer.status()["fitted"])

    assert [fits(), fits(), fits(fit=True)] == [False, False, True]
    assert fits() == (shard == "0/2")  # with another number of shards, nothing is stored before a learner joins
