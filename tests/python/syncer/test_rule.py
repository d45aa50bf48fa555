"""The rule of preset = auto in a whole syncer. Most tests run in simulated time, on made-up gradients."""

import json
import shutil
import time
from itertools import count
from pathlib import Path
from statistics import fmean

import pytest
import torch
from launch import run_diloco
from launched import until
from torch import nn

import diloco
from diloco._base.light import light
from diloco._model.optim.traits import Traits
from diloco.sim import LearnerSpec, VirtualCluster

RELEASED = Path(__file__).parents[2] / "released"
WIDTH, RATE = 64, 1e-4
FOUR = [LearnerSpec(f"l{i}") for i in range(4)]


def slope(weight):
    return torch.ones_like(weight)


def run(steps, gradient=slope, learners=FOUR, inner=torch.optim.Adam, options=None, shape=(WIDTH, WIDTH), **more):
    optimizers = {}

    def begin(learner, model):
        optimizers[learner] = inner(model.parameters(), **{"lr": RATE} | (options or {}))

    def step(learner, model):
        for weight in model.parameters():
            weight.grad = gradient(weight.detach())
        optimizers[learner].step()

    def model(_):
        return nn.ParameterList(torch.zeros(shape) for _ in range(4))

    torch.manual_seed(0)
    cluster = VirtualCluster(learners, model=model, begin=begin, step=step, **{"preset": "auto"} | more)
    cluster.run_until(steps + 0.9)
    assert cluster.check() == []
    return cluster


def logged(cluster, key, kind="merge"):
    return [event[key] for event in map(json.loads, cluster.records()) if event["event"] == kind and key in event]


def rate_scale(cluster):
    return cluster.status()["effective"]["inner_scale"]["rate"]


def total_gain(cluster):
    """That of the inner and the last outer step together, in the leading directions."""
    return rate_scale(cluster) * logged(cluster, "extrapolation")[-1]


@pytest.mark.parametrize("options", [{"lr": RATE}, {"lr": 5 * RATE}], ids=str)
@pytest.mark.parametrize(
    "learners",
    [FOUR, FOUR[:1], [*FOUR[:2], LearnerSpec("slow", 2.0)], [*FOUR[:2], LearnerSpec("late", start_s=20)]],
    ids=["equal", "alone", "unequal", "late"],
)
def test_on_a_slope_the_run_moves_as_fast_as_one_process_with_all_steps(learners, options):
    """The outer momentum has built up by the time at which the measurement begins."""
    cluster, places = run(200, learners=learners, options=options, merge_overrides=".=mean"), []
    (name,), _ = cluster.fragments()[0]
    for seconds in 201, 400:
        cluster.run_until(seconds)
        steps = sum(member.steps for merge in cluster.merges() if merge.fragment == 0 for member in merge.members)
        places.append(cluster.global_parameters()[name].mean().item() + steps * options["lr"])
    assert abs(places[1] - places[0]) < 0.05 * options["lr"] * sum(200 / one.step_s for one in learners)


@pytest.mark.parametrize("codec", [{"wire_dtype": "f32"}, {"wire_dtype": "int4"}, {"wire_bits": 2}], ids=str)
@pytest.mark.parametrize("momentum", [0.5, 0.9])
def test_noise_leaves_the_factors_at_1(momentum, codec):
    cluster = run(200, torch.randn_like, options={"betas": (momentum, 0.99)}, **codec)
    assert abs(fmean(logged(cluster, "agreement")[-20:])) < 0.1 and cluster.status()["rule"]["factors"] == {}


def test_in_a_sharp_valley_a_long_step_gives_way_before_it_diverges():
    bottom = RATE / 4

    def valley(weight):
        return weight - bottom + 0.01 * bottom * torch.randn_like(weight)

    cluster = run(100, valley, inner=torch.optim.SGD, options={"lr": 0.5}, merge_overrides=".=mean")
    assert max(cluster.status()["rule"]["factors"].values()) < 1
    assert all((weight - bottom).abs().max() < 0.1 * bottom for weight in cluster.global_parameters().values())


def test_a_row_that_the_script_projects_stays_in_its_place_and_the_other_tensors_go_on():
    def projecting(parameters, **options):
        first, *others = parameters
        optimizer = torch.optim.Adam([first, *others], **options)
        optimizer.register_step_post_hook(lambda *_: first.data[0].fill_(RATE))
        return optimizer

    cluster = run(200, inner=projecting, merge_overrides=".=mean")
    assert max(cluster.status()["rule"]["factors"].values()) * 0.8 * rate_scale(cluster) == pytest.approx(4)
    assert (cluster.global_parameters()["0"][0] - RATE).abs().max() < 10 * RATE


def by_hand(parameters, lr):
    optimizer = torch.optim.Adam(parameters, lr / 20)
    (group,) = optimizer.param_groups
    optimizer.register_step_post_hook(lambda *_: group.update(lr=min(lr, group["lr"] + lr / 20)))
    return optimizer


def by_scheduler(parameters, lr):
    optimizer = torch.optim.Adam(parameters, lr)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, step / 20))
    optimizer.register_step_post_hook(lambda *_: schedule.step())
    return optimizer


def test_an_announced_warm_up_is_scaled_from_its_beginning():
    cluster, room = run(14, inner=by_scheduler), 0.2 / (1e-4 * WIDTH)
    assert rate_scale(cluster) == 2 and total_gain(cluster) == pytest.approx(4 * room / 32)  # as in a first step
    cluster.run_until(60)
    assert total_gain(cluster) == pytest.approx(4)


def test_a_warm_up_by_hand_is_scaled_once_it_has_ended():
    cluster = run(18, inner=by_hand)
    assert total_gain(cluster) == pytest.approx(0.8)
    cluster.run_until(60)
    assert total_gain(cluster) == pytest.approx(4)


def test_a_warm_up_to_the_rates_of_pretraining_is_not_hurried():
    cluster = run(18, inner=by_scheduler, options={"lr": 1 / WIDTH})
    assert rate_scale(cluster) == 1 and set(logged(cluster, "extrapolation")) == {0.8}


@pytest.mark.parametrize(("rate", "scale"), [(1e-6, 2), (0.1, 1)])
def test_the_room_of_sgd_is_measured(rate, scale):
    assert rate_scale(run(40, inner=torch.optim.SGD, options={"lr": rate, "momentum": 0.9})) == scale


@pytest.mark.parametrize("shape", [(WIDTH, WIDTH), (16, 1024)], ids=["square", "adapter"])
def test_the_trust_region_bounds_the_step_by_the_shorter_side_of_the_matrices(shape):
    eight = [LearnerSpec(f"l{i}") for i in range(8)]
    cluster = run(40, learners=eight, options={"lr": 0.16 / min(shape)}, shape=shape)
    assert (rate_scale(cluster), total_gain(cluster)) == pytest.approx((1.2, 4 * 1.25))
    assert cluster.status()["effective"]["extrapolation"] == logged(cluster, "extrapolation")[-1]


@pytest.mark.parametrize(("learners", "intervals"), [(4, [1, 2, 4, 8, 16]), (8, [1, 2, 4, 8])])
def test_the_interval_grows_and_the_status_names_the_step_in_use(learners, intervals):
    specs = [LearnerSpec(f"l{i}") for i in range(learners)]
    cluster = run(200, learners=specs, options={"lr": 1 / 16}, shape=(16, 16))
    assert logged(cluster, "sync_every", "interval") == intervals
    fitted, last = cluster.status()["fitted"], json.loads([one for one in cluster.records() if '"merge"' in one][-1])
    for name in "outer_lr", "outer_momentum", "iso_gain":
        assert last.get(name, float(cluster.status()["settings"][name])) == pytest.approx(float(fitted[name]), abs=0.01)


def decaying_by_hand(parameters, lr):
    optimizer = torch.optim.Adam(parameters, lr)
    (group,) = optimizer.param_groups
    optimizer.register_step_post_hook(lambda *_: group.update(lr=max(lr / 100, 0.9 * group["lr"])))
    return optimizer


def restarted(cluster, keeps_state):
    """With a disk, the learners restart too, so they cannot bring the state back."""
    cluster.kill_syncer()
    for learner in range(len(cluster.specs)) if keeps_state else ():
        cluster.kill_learner(learner)
    cluster.run_until(cluster.now + 3)
    cluster.start_syncer()
    for learner in range(len(cluster.specs)) if keeps_state else ():
        cluster.start_learner(learner)
    cluster.run_until(cluster.now + 40)
    assert cluster.check() == []
    return cluster


@pytest.mark.parametrize("keeps_state", [False, True])
def test_a_restart_does_not_undo_a_decay_by_hand(keeps_state):
    starts = count()

    def continued(parameters, lr):
        return decaying_by_hand(parameters, lr) if next(starts) < 4 else torch.optim.Adam(parameters, lr / 100)

    cluster = run(150, inner=continued, options={"lr": 1 / WIDTH}, keeps_state=keeps_state)
    before = len(cluster.merges())
    assert total_gain(restarted(cluster, keeps_state)) == pytest.approx(0.8) and len(cluster.merges()) > before


@pytest.mark.parametrize("keeps_state", [False, True])
def test_a_restart_keeps_the_factors_and_the_inner_scale(keeps_state):
    cluster = run(150, lambda weight: weight - RATE, keeps_state=keeps_state)  # a valley, in which the steps overshoot
    before = cluster.status()["rule"]
    assert min(before["factors"].values()) < 0.5 and before["inner"] != [1, 1, 1]
    merged = len(cluster.merges())
    restarted(cluster, keeps_state)
    steps = zip(logged(cluster, "outer_lr"), logged(cluster, "iso_gain"), strict=True)
    gains = list(zip(logged(cluster, "fragment"), (rate * gain for rate, gain in steps), strict=True))
    last, first = dict(gains[:merged]), dict(reversed(gains[merged:]))
    assert len(last) == 4 and first == pytest.approx(last)
    assert cluster.status()["rule"]["inner"] == before["inner"]


@pytest.mark.parametrize("name", ["outer_lr", "outer_momentum", "iso_gain", "iso_floor"])
def test_a_value_that_the_user_sets_replaces_only_itself(name):
    def first_step(cluster):
        merge = next(event for event in map(json.loads, cluster.records()) if event["event"] == "merge")
        names = "outer_lr", "outer_momentum", "iso_gain", "iso_floor"
        return {key: merge.get(key, float(cluster.status()["settings"][key])) for key in names}

    usual, own = run(40), run(40, **{name: 0.5})
    expected = first_step(usual) | {name: 0.5}
    if name == "outer_momentum":  # The rate keeps the gains as they were.
        expected["outer_lr"] *= 0.5
    assert first_step(own) == pytest.approx(expected)
    assert rate_scale(own) == rate_scale(usual) == 2
    assert logged(own, "sync_every", "interval") == logged(usual, "sync_every", "interval")


@pytest.mark.parametrize(("momentum", "gain"), [(0.9, 1.6), (0.0, 4)])
def test_the_factor_stops_at_2_while_an_inner_momentum_keeps_its_length(momentum, gain):
    assert total_gain(run(40, options={"betas": (momentum, 0.999)}, scale_inner=False)) == pytest.approx(gain)


def test_an_interval_that_the_user_sets_stays_fixed():
    cluster = run(40, sync_every=8)
    assert cluster.status()["effective"]["sync_every"] == 8 and total_gain(cluster) == pytest.approx(4)


@pytest.mark.parametrize(
    ("inner", "options", "momentum"),
    [(torch.optim.AdamW, {}, 0.9), (torch.optim.SGD, {"momentum": 0.8}, 0.8), (torch.optim.Adafactor, {}, 0.0)],
)
def test_the_inner_momentum_is_found(inner, options, momentum):
    weights = [nn.Parameter(torch.zeros(2, 2))]
    assert Traits(weights).momentum() is None
    optimizer = inner(weights, **options)
    assert Traits(weights, optimizer).momentum() == momentum


def test_the_peak_of_a_schedule_is_found():
    weights = [nn.Parameter(torch.zeros(2, 2))]
    traits = Traits(weights, optimizer := torch.optim.AdamW(weights))
    assert traits.peak_stride() == 0
    torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.25, 100)
    assert (traits.stride(), traits.peak_stride()) == pytest.approx((0.01, 0.25))


def test_real_learners_are_extrapolated_and_their_merges_replay(tmp_path):
    log, capture = tmp_path / "events.jsonl", tmp_path / "capture"
    models = [nn.ParameterDict({"embed": torch.zeros(1024, 2), "up": torch.zeros(16, 16)}) for _ in range(2)]
    settings = {"preset": "auto", "num_fragments": 1, "merge_overrides": "embed=iso", "shutdown_s": 0.1}
    with diloco.Syncer(event_log=log, capture=capture, **settings) as syncer:
        optimizers = [
            diloco.DiLoCoOptimizer(torch.optim.Adam(model.parameters(), RATE), model, syncer.endpoint, learner_id=name)
            for name, model in zip("ab", models, strict=True)
        ]

        def step():
            for model, optimizer in zip(models, optimizers, strict=True):
                for weight in model.parameters():
                    weight.grad = 1 + torch.randn_like(weight)
                optimizer.step()
            return syncer.status()["effective"]["extrapolation"] > 1.2 and '"outer_momentum":0.75' in log.read_text()

        until(step)
        assert "extrapolation: the outer step is " in run_diloco("status", syncer.endpoint, "--all").stdout
        for optimizer in optimizers:
            optimizer.close()
    assert run_diloco("replay", log, "--capture", capture).returncode == 0


@pytest.mark.parametrize(("momentum", "early"), [(0, 0), (0.3, 0), (0.3, 1)])
def test_learners_that_finish_one_after_the_other_share_the_last_outer_step(tmp_path, momentum, early):
    """The rule itself has no momentum in a first sync. A learner may deliver before its pause."""
    log, capture = tmp_path / "events.jsonl", tmp_path / "capture"
    models = [nn.ParameterDict({"up": torch.zeros(16, 16)}) for _ in range(4)]
    optimizers = [torch.optim.Adam(model.parameters(), 0.1) for model in models]
    settings = {"preset": "auto", "num_fragments": 1, "sync_every": 200, "shutdown_s": 0.1}
    settings |= {"outer_momentum": momentum} if momentum else {}
    with diloco.Syncer(event_log=log, capture=capture, **settings) as syncer:
        learners = [
            diloco.Learner(model, syncer.endpoint, learner_id=f"l{i}", join_timeout_s=100)
            for i, model in enumerate(models)
        ]
        for i in list(range(4)) * 130:
            models[i].up.grad = 1 + torch.randn(16, 16)
            optimizers[i].step()
            learners[i].step(1)
        for learner in learners:
            learner.close(finish=True)
            while early and learner is learners[0] and not syncer.status()["ledger"]["in_flight"]:
                learners[2].step(1)  # It answers the request of the first round.
                time.sleep(0.2)
    merges = [event for event in map(json.loads, log.read_text().splitlines()) if event["event"] == "merge"]
    members = [len(one["members"]) for one in merges]
    assert [one["share"] for one in merges] == [count / 4 for count in members]
    assert sum(members) >= 4 and len(members) > 1 and max(members) > early
    assert [one.get("retraction", 0) for one in merges] == pytest.approx(
        [(1 - one["share"]) * one["outer_lr"] * momentum**2 for one in merges], abs=1e-8
    )
    assert run_diloco("replay", log, "--capture", capture).returncode == 0


def test_a_snapshot_and_a_state_directory_have_the_state(tmp_path):
    model, settings = nn.Linear(16, 16), {"preset": "auto", "num_fragments": 1, "shutdown_s": 0.1}
    with diloco.Syncer(state_dir=tmp_path / "state", **settings) as syncer:
        optimizer = diloco.DiLoCoOptimizer(torch.optim.Adam(model.parameters(), 0.25), model, syncer.endpoint)

        def step():
            model(torch.randn(16)).sum().backward()
            optimizer.step()
            return syncer.status()["rounds_merged"] > 2

        until(step)
        optimizer.close(finish=True)
        assert run_diloco("snapshot", syncer.endpoint, tmp_path / "snapshot").returncode == 0
    for source in {"state_dir": tmp_path / "state"}, {"from_snapshot": tmp_path / "snapshot"}:
        with diloco.Syncer(**source, **settings) as syncer:
            assert syncer.status()["rule"]["peak_stride"] == 0.25


def test_the_stored_sample_of_the_state_opens(tmp_path):
    state = shutil.copytree(RELEASED / "rule-1", tmp_path / "state")
    with diloco.Syncer(preset="auto", num_fragments=1, state_dir=state) as syncer:
        rule = syncer.status()["rule"]
    assert (rule["learners"], rule["inner"], rule["peak_stride"]) == (2, [1.4, 2, 0.5], 1e-4)
    assert rule["factors"] == {"0": pytest.approx(1.7857, abs=1e-4)}


def test_the_stored_sample_with_coarse_links_opens(tmp_path):
    """The rule chooses the coarseness again at once, so only the stride shows that the state has been read."""
    state = shutil.copytree(RELEASED / "rule-2", tmp_path / "state")
    with diloco.Syncer(num_fragments=1, wire_bits=2, downlink_bits=2, state_dir=state) as syncer:
        rule = syncer.status()["rule"]
    assert (rule["coarse_up"], rule["coarse_down"], rule["peak_stride"]) == (10, 10, 1e-3)


def test_a_released_run_keeps_its_rule_until_the_radius_is_given(tmp_path):
    state = shutil.copytree(RELEASED / "c6fbc99" / "a" / "state", tmp_path / "state")
    stored = light.stored_settings(str(state))

    def radius(**given):
        with diloco.Syncer(preset="auto", num_fragments=stored["num_fragments"], state_dir=state, **given) as syncer:
            return syncer.status()["settings"]["trust_radius"]

    assert [radius(), radius(), radius(trust_radius=0.2), radius()] == ["0", "0", "0.2", "0.2"]
    assert light.chosen_settings(stored, set())["trust_radius"] == "0"  # as a take-over has them
