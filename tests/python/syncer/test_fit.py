"""preset = auto fits itself to the learners, their links and their optimizer, in simulated time."""

import json

import pytest
import torch
from torch import nn

from diloco._model.optim.traits import Traits
from diloco.sim import LearnerSpec, VirtualCluster

PRESET = {"sync_every": "16", "wire_bits": "4", "downlink_bits": "4"}
FRAGMENTS, SHAPE = 4, (32, 512)
SLOW = 160  # steps that a link needs for the model in bf16
FEWEST = 1.5  # bits


def run(until, model_steps=(0, 0), mask=1.0, **settings):
    """There is one learner for each link in `model_steps`."""

    def step(_, tensors):
        for tensor in tensors.values():
            tensor += moves[torch.randint(len(moves), ())]

    torch.manual_seed(0)
    moves, model_bytes = 1e-3 * mask * torch.randn(64, *SHAPE), 2 * FRAGMENTS * SHAPE[0] * SHAPE[1]
    cluster = VirtualCluster(
        [LearnerSpec(f"l{i}", bytes_per_s=steps and model_bytes / steps) for i, steps in enumerate(model_steps)],
        layout={f"layers.{i}.weight": SHAPE for i in range(FRAGMENTS)},
        step=step,
        preset="auto",
        chunk_bytes=1024,
        **settings,
    )
    cluster.run_until(until)
    return cluster


def events(cluster, kind):
    return [event for event in map(json.loads, cluster.records()) if event["event"] == kind]


def in_use(cluster):
    """The interval and the rates of the last round. The status and the event log must say the same."""
    merge, status = events(cluster, "merge")[-1], cluster.status()
    used = {name: status["fitted"].get(name, status["settings"][name]) for name in PRESET}
    assert used["downlink_bits"] == f"{4 * 2 ** (-merge.get('coarseness', 0) / 10):.2g}" and cluster.check() == []
    assert [event["settings"] for event in events(cluster, "fit")[-1:]] == [one for one in [status["fitted"]] if one]
    return used


def momentum(cluster):
    return events(cluster, "merge")[-1].get("outer_momentum", 0.6)


def interval(cluster):
    return cluster.status()["effective"]["sync_every"]


def test_a_few_learners_on_fast_links_have_the_presets_interval_and_rates():
    assert in_use(run(100)) == in_use(run(100, fit=False)) == PRESET


def test_the_interval_and_the_momentum_follow_learners_that_go_and_come():
    of_many = PRESET | {"sync_every": "8"}
    cluster = run(150, [0] * 9)
    assert in_use(cluster) == of_many and round(interval(cluster)) == 8 and momentum(cluster) == 0.75
    for learner in range(3):
        cluster.kill_learner(learner)
    cluster.run_until(250 + 600)  # For ten minutes they may only be restarting.
    assert in_use(cluster) == PRESET and round(interval(cluster)) == 16 and momentum(cluster) == 0.6
    for learner in range(3):
        cluster.start_learner(learner)
    cluster.run_until(320 + 600)
    assert in_use(cluster) == of_many


def test_many_learners_keep_the_interval_where_merges_have_no_room():
    assert in_use(run(300, [0] * 9, merge_s=2.5)) == PRESET


@pytest.mark.parametrize(("model_steps", "bits", "steps"), [(24, 4, 8), (64, 2, 8), (SLOW, FEWEST, 16)])
def test_many_learners_give_up_bits_before_they_sync_less_often_and_fill_their_links(model_steps, bits, steps):
    moves = 1e-3 * torch.randn(64, 32, 2048)
    rate, layout = 2 * 16 * moves[0].numel() / model_steps, {f"layers.{i}.weight": (32, 2048) for i in range(16)}

    def step(_, tensors):
        for tensor in tensors.values():
            tensor += moves[torch.randint(len(moves), ())]

    cluster = VirtualCluster(
        [LearnerSpec(f"l{i}", bytes_per_s=rate if i else 0.0) for i in range(8)],
        layout=layout,
        begin=lambda _, tensors: [tensor.zero_() for tensor in tensors.values()],
        step=step,
        merge_overrides="layers=mean",
    )
    cluster.run_until(6 * steps)
    assert float(cluster.status()["fitted"]["downlink_bits"]) == pytest.approx(bits, rel=0.15)
    assert interval(cluster) == pytest.approx(steps, rel=0.2)


def test_slow_links_carry_fewer_bits_until_faster_ones_set_the_pace():
    cluster, fixed = (run(900, (SLOW, SLOW, 1), fit=fit) for fit in (True, False))
    used = in_use(cluster)
    assert max(float(used["wire_bits"]), float(used["downlink_bits"])) < 2
    assert in_use(fixed) == PRESET and interval(cluster) < 0.5 * interval(fixed)
    for slow in range(2):
        cluster.kill_learner(slow)
    cluster.run_until(1050)
    assert in_use(cluster) == PRESET


def test_entropy_coding_survives_restarts_of_a_learner_and_of_the_syncer():
    cluster = run(900, [SLOW] * 3)
    cluster.kill_learner(2)
    cluster.start_learner(2)
    cluster.run_until(1500)
    assert any("half" in merge and "coarseness" in merge for merge in events(cluster, "merge"))
    cluster.kill_syncer()
    cluster.start_syncer()
    cluster.run_until(2500)
    assert float(in_use(cluster)["wire_bits"]) < 2 and len(cluster.merges()[-1].members) == 3


@pytest.mark.parametrize("name", ["wire_bits", "downlink_bits"])
def test_what_the_user_sets_stays_fixed_even_at_the_presets_value(name):
    given, free = (run(800, [SLOW] * 2, **settings) for settings in ({name: "4"}, {}))
    assert in_use(given)[name] == "4" and float(in_use(free)[name]) < 2
    assert events(given, "fit")[-1]["interval"] >= SLOW * 4 / 16 > events(free, "fit")[-1]["interval"]


def test_an_interval_that_the_user_sets_gets_its_outer_step():
    assert momentum(run(1200, sync_every=64)) == pytest.approx(24 / (24 + 64))
    assert in_use(run(50, [0] * 9, sync_every=16)) == PRESET


@pytest.mark.parametrize(("settings", "share"), [({}, 0.5), ({"outer_lr": 0.5}, 0.5), ({"fit": False}, 1)], ids=str)
def test_the_round_after_a_long_outage_takes_a_shorter_step(settings, share):
    cluster = run(40, **settings)
    cluster.kill_syncer()
    cluster.run_until(315)
    before = len(cluster.merges())
    cluster.start_syncer()
    cluster.run_until(400)
    shares = [merge.share for merge in cluster.merges()[before:]]
    assert shares[:FRAGMENTS] == pytest.approx([share] * FRAGMENTS, abs=0.03) and set(shares[FRAGMENTS:]) == {1}
    assert cluster.check() == []


@pytest.mark.parametrize(("back", "outage", "share"), [(4, 90, 1), (2, 90, 0.6), (1, 90, 0.42), (1, 0, 1)])
def test_a_long_round_of_few_learners_takes_a_shorter_step(back, outage, share):
    cluster = run(40, model_steps=(0,) * 4)
    for learner in range(back, 4):
        cluster.kill_learner(learner)
    for learner in range(back):
        cluster.partition_learner(learner)
    cluster.run_until(40 + outage)
    before = len(cluster.merges())
    for learner in range(back):
        cluster.partition_learner(learner, False)
    cluster.run_until(100 + outage)
    shares = [merge.share for merge in cluster.merges()[before:]]
    assert min(shares) == pytest.approx(share, abs=0.03) and set(shares[-FRAGMENTS:]) == {1}
    assert cluster.check() == []


@pytest.mark.parametrize("killed", [False, True])
def test_only_learners_with_the_same_first_weights_share_their_upload(killed):
    cluster = VirtualCluster(
        [LearnerSpec(name, start_s=i) for i, name in enumerate(["first", "other", "same"])],
        layout={f"layers.{i}.weight": (16, 512) for i in range(8)},
        begin=lambda learner, tensors: [tensor.fill_(learner % 2 + 1) for tensor in tensors.values()],
        step=lambda *_: None,
        bytes_per_s=4000,
        preset="auto",
    )
    cluster.run_until(20)
    if killed:
        cluster.kill_learner(2)
    cluster.run_until(80 if killed else 50)  # one link needs 66 s
    assert {event["from"] for event in events(cluster, "init")} == {"first", "same"} and cluster.check() == []
    assert [set(weights.unique().tolist()) for weights in cluster.global_parameters().values()] == [{1}] * 8


def test_a_sparsity_mask_is_kept_on_slow_links():
    mask = torch.arange(SHAPE[1]) % 4 < 2
    cluster = run(0.5, [SLOW] * 2, mask)
    first = cluster.parameters(0)
    cluster.run_until(900)
    assert float(cluster.status()["fitted"]["wire_bits"]) < 2
    for name, weights in cluster.global_parameters().items():
        assert (weights != first[name]).any(0).equal(mask)


@pytest.mark.parametrize("settings", [{}, {"iso_gain": "3"}], ids=str)
def test_muon_gets_its_settings_unasked(settings):
    optimizers = {}

    def step(learner, model):
        model.weight.grad = torch.randn(16, 16)
        optimizers[learner].step()

    cluster = VirtualCluster(
        [LearnerSpec("a"), LearnerSpec("b")],
        model=lambda _: nn.Linear(16, 16, bias=False),
        begin=lambda learner, model: optimizers.update({learner: torch.optim.Muon(model.parameters(), lr=0.1)}),
        step=step,
        preset="auto",
        **settings,
    )
    cluster.run_until(150)
    assert in_use(cluster) == PRESET | {"sync_every": "8"} and cluster.status()["rule"]["orthogonal"]
    assert ("iso_gain" in events(cluster, "merge")[-1]) != bool(settings)


@pytest.mark.parametrize(
    ("name", "group", "expected"),
    [
        ("MuonWithAuxAdam", {}, True),
        ("Dion2", {}, True),
        ("Hybrid", {"use_muon": True}, True),
        ("Hybrid", {"use_muon": False}, False),
        ("Lion", {}, False),
    ],
)
def test_relatives_are_known_by_their_names_or_groups(name, group, expected):
    weights = [nn.Parameter(torch.zeros(2, 2))]
    optimizer = type(name, (torch.optim.SGD,), {})([{"params": weights} | group])
    assert Traits(weights, optimizer).orthogonal == expected
    assert not Traits([nn.Parameter(torch.zeros(2, 2))]).orthogonal  # it trains another model


def test_fit_is_refused_without_the_preset():
    with pytest.raises(ValueError, match="fit is used only with preset = auto"):
        VirtualCluster([LearnerSpec("a")], preset="none", layout={"w": [2]}, fit=True)


@pytest.mark.parametrize(("model_steps", "bits"), [([1, 48], "4"), ([1, 300], "1.5"), ([1, 1, 200, 300], "1.5")])
def test_rounds_wait_for_a_second_site_with_half_of_the_learners(model_steps, bits):
    cluster = run(2500, model_steps)
    assert {len(merge["members"]) for merge in events(cluster, "merge")[-2 * FRAGMENTS :]} == {len(model_steps)}
    assert in_use(cluster)["wire_bits"] == bits


@pytest.mark.parametrize(("model_steps", "given"), [([1, 1100], {}), ([1, 260], {"sync_every": 16}), ([1, 1, 260], {})])
def test_but_not_for_a_hopeless_link_or_a_minority_nor_beyond_a_given_interval(model_steps, given):
    assert round(interval(run(2500, model_steps, **given))) == 16


def test_restarting_learners_changes_no_choice():
    cluster = run(40, model_steps=[0] * 9)
    chosen = events(cluster, "fit")
    for act in (cluster.kill_learner, cluster.start_learner):
        for learner in range(4):
            act(learner)
        cluster.run_until(cluster.now + 40)
    assert {fit["learners"] for fit in events(cluster, "fit")[len(chosen) :]} <= {9}
    assert in_use(cluster)["sync_every"] == "8"
