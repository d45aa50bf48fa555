"""A learner that joins or returns over a slow link is soon of use, and downloads nothing that it has."""

import json

import pytest
import torch
from island_rejoin import fingerprint
from launch import run_diloco
from launched import until
from slow_downlink import slow_downlink

import diloco
from diloco.sim import LearnerSpec, VirtualCluster

FRAGMENTS, FAULT = 16, 250


def slow_cluster(model_steps=48, **settings):
    """Four learners, whose links carry the model in bf16 within so many steps."""

    def step(_, tensors):
        for tensor in tensors.values():
            tensor[0] += 1e-3 * torch.randn(256)

    torch.manual_seed(0)
    cluster = VirtualCluster(
        [LearnerSpec(f"l{i}", jitter=0.05) for i in range(4)],
        layout={f"layers.{i}.weight": [32, 256] for i in range(FRAGMENTS)},
        step=step,
        delay_s=0.1,
        bytes_per_s=2 * FRAGMENTS * 32 * 256 / model_steps,
        preset="auto",
        **settings,
    )
    cluster.run_until(FAULT)
    return cluster


def is_back(cluster, since):
    """Every fragment has merged the last learner with at least half the weight of any other."""
    rounds = [
        (m.fragment, {one.learner: one.weight for one in m.members}) for m in cluster.merges() if m.at > since + 5
    ]
    return len({p for p, weights in rounds if weights.get("l3", 0) >= max(weights.values()) / 2}) == FRAGMENTS


def halves(lines):
    return sum(json.loads(line).get("half", False) for line in lines)


def restart(cluster):
    cluster.kill_learner(3)
    cluster.start_learner(3)


def outage(cluster):
    cluster.partition_learner(3)
    cluster.run_until(cluster.now + 40)
    cluster.partition_learner(3, False)


@pytest.mark.parametrize("fault", [restart, outage])
def test_a_learner_is_back_within_120_steps_and_the_others_keep_their_interval(fault):
    cluster = slow_cluster()
    assert halves(cluster.records()) == 0
    fault(cluster)
    began, rounds = cluster.now, len(cluster.merges())
    cluster.run_until(began + 120)
    assert is_back(cluster, began)
    assert 120 * FRAGMENTS / (len(cluster.merges()) - rounds) <= 1.25 * 16
    rounded = halves(cluster.records())
    cluster.run_until(began + 160)
    assert halves(cluster.records()) == rounded > 0 and cluster.check() == []


@pytest.mark.parametrize("options", [{"model_steps": 1}, {"min_quorum": 4}], ids=str)
def test_nothing_is_rounded_on_a_fast_link_or_while_rounds_need_the_learner(options):
    cluster = slow_cluster(**options)
    restart(cluster)
    cluster.run_until(FAULT + 150)
    assert is_back(cluster, FAULT) and halves(cluster.records()) == 0 and cluster.check() == []


def test_a_learner_gets_the_rest_in_f32_when_the_others_leave():
    cluster = slow_cluster()
    restart(cluster)
    cluster.run_until(FAULT + 6)
    for other in range(3):
        cluster.kill_learner(other)
    cluster.run_until(FAULT + 200)
    assert is_back(cluster, FAULT) and cluster.check() == []


@pytest.mark.parametrize("dimensions", [(0, 1), (1, None), (None, 0)], ids=str)
def test_islands_end_with_the_same_bits_after_half_versions(ranks, tmp_path, dimensions):
    log, capture, hurry = tmp_path / "log", tmp_path / "capture", tmp_path / "hurry"
    settings = {"preset": "auto", "sync_every": 4, "num_fragments": 4, "max_tokens": 10**6}
    settings["max_tokens_per_step"] = 2 * 10**6  # In a hurry, one step spends the budget.
    with (
        diloco.Syncer(event_log=log, capture=capture, **settings) as syncer,
        slow_downlink(syncer.endpoint, 70_000) as address,
    ):
        first = ranks("rejoining", 2, syncer=address, name="a", dimension=dimensions[0], hurry=str(hurry))
        first.wait("joined")
        until(lambda: syncer.status()["rounds_merged"] > 8)
        if dimensions[0] is not None:
            assert syncer.status()["downlink"]["images"] == 0
        second = ranks("rejoining", 2, syncer=address, name="b", dimension=dimensions[1], hurry=str(hurry))
        until(lambda: any(row["id"] == "b" and min(row["versions"]) > [0, 0] for row in syncer.status()["learners"]))
        hurry.touch()
        assert {one["weights"] for job in (first, second) for one in job.finish()} == {fingerprint(syncer.weights())}
    assert halves(log.read_text().splitlines()) >= 4
    done = run_diloco("replay", log, "--capture", capture)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("settings", "dtype", "spared"),
    [
        ({"preset": "auto"}, torch.float32, True),
        ({"preset": "finetune"}, torch.bfloat16, True),
        ({"downlink_dtype": "bf16"}, torch.float32, False),
    ],
    ids=str,
)
def test_a_learner_that_starts_with_the_weights_of_the_run_downloads_nothing(cleanup, settings, dtype, spared):
    syncer = cleanup.enter_context(diloco.Syncer(shutdown_s=0.1, **settings))

    def join(name, change=0):
        torch.manual_seed(0)
        model = torch.nn.Linear(300, 300, dtype=dtype)
        model.weight.data[-1, -1] += change
        before = syncer.status()["bytes"]["out"]
        learner = cleanup.enter_context(diloco.Learner(model, syncer.endpoint, learner_id=name))
        assert learner.stats()["state"] == "training"
        return model.weight, syncer.status()["bytes"]["out"] - before < 300 * 300

    weights, small = zip(join("first"), join("same"), join("other", change=1), strict=True)
    assert small == (spared, spared, False) and all(weights[0].equal(one) for one in weights)
