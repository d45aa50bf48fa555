"""preset = auto measures how long an outer step can be. Most tests run in simulated time, on made-up gradients."""

import json
import shutil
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
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.default_preset import with_default_preset
from diloco._model.optim.traits import Traits
from diloco.sim import LearnerSpec, VirtualCluster

RELEASED = Path(__file__).parents[2] / "released"
WIDTH, RATE = 64, 1e-4
FOUR = [LearnerSpec(f"l{i}") for i in range(4)]


def slope(weight):
    return torch.ones_like(weight)


def run(steps, gradient=slope, learners=FOUR, inner=torch.optim.Adam, options=None, shape=(WIDTH, WIDTH), **settings):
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
    cluster = VirtualCluster(learners, model=model, begin=begin, step=step, settings={"preset": "auto"} | settings)
    cluster.run_until(steps + 0.9)
    assert cluster.check() == []
    return cluster


def logged(cluster, key, kind="merge"):
    return [event[key] for event in map(json.loads, cluster.records()) if event["event"] == kind and key in event]


@pytest.mark.parametrize("options", [{"lr": RATE}, {"lr": 5 * RATE}], ids=str)
@pytest.mark.parametrize(
    "learners",
    [FOUR, FOUR[:1], [*FOUR[:2], LearnerSpec("slow", 2.0)], [*FOUR[:2], LearnerSpec("late", start_s=20)]],
    ids=["equal", "alone", "unequal", "late"],
)
def test_on_a_slope_the_run_goes_as_far_as_one_process_with_all_steps(learners, options):
    cluster = run(120, learners=learners, options=options, merge_overrides=".=mean")
    steps = sum(member.steps for merge in cluster.merges() if merge.fragment == 0 for member in merge.members)
    (name,), _ = cluster.fragments()[0]
    assert -cluster.global_parameters()[name].mean().item() == pytest.approx(steps * options["lr"], rel=0.05)


@pytest.mark.parametrize("codec", ["f32", "int4", "int2"])
@pytest.mark.parametrize("momentum", [0.5, 0.9])
def test_noise_neither_agrees_nor_reverses(momentum, codec):
    cluster = run(60, torch.randn_like, options={"betas": (momentum, 0.99)}, wire_dtype=codec)
    assert abs(fmean(logged(cluster, "agreement"))) < 0.02


def test_a_signal_that_turns_as_fast_as_noise_does_not_agree():
    calls = count()

    def turning(weight):
        step = torch.Generator().manual_seed(next(calls) // 16)  # the same for four tensors of four learners
        return torch.randn(weight.shape, generator=step) + torch.randn_like(weight)

    cluster = run(40, turning)
    assert fmean(logged(cluster, "agreement")) < -0.1 and logged(cluster, "extrapolation")[-1] < 1


def test_in_a_sharp_valley_a_long_step_gives_way_before_it_diverges():
    bottom = RATE / 4  # so near that the run begins with almost the sum

    def valley(weight):
        return weight - bottom + 0.01 * bottom * torch.randn_like(weight)

    cluster = run(100, valley, inner=torch.optim.SGD, options={"lr": 0.5}, merge_overrides=".=mean")
    factors = logged(cluster, "extrapolation")
    assert factors[0] > 2 > fmean(factors[8:])
    assert all((weight - bottom).abs().max() < 0.1 * bottom for weight in cluster.global_parameters().values())


def test_a_tensor_that_the_script_projects_is_given_up_and_the_others_go_on():
    def projecting(parameters, **options):
        first, *others = parameters
        optimizer = torch.optim.Adam([first, *others], **options)
        optimizer.register_step_post_hook(lambda *_: first.data[0].fill_(RATE))
        return optimizer

    cluster = run(200, inner=projecting, merge_overrides=".=mean")
    (line,) = (line for line in cluster.log_lines() if "no longer extrapolates" in line)
    assert "'0'" in line and logged(cluster, "extrapolation")[-1] == 4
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


def reasons(cluster):
    return [line.partition(", because ")[2] for line in cluster.log_lines() if "does not lengthen" in line]


def test_through_an_announced_warm_up_the_run_goes_as_far_as_one_process():
    cluster = run(30, inner=by_scheduler, merge_overrides=".=mean")
    steps = sum(merge.members[0].steps for merge in cluster.merges() if merge.fragment == 0)
    (name,), _ = cluster.fragments()[0]
    of_all = 4 * RATE * sum(min(1, step / 20) for step in range(steps))
    assert -cluster.global_parameters()[name].mean().item() == pytest.approx(of_all, rel=0.25)
    assert set(logged(cluster, "extrapolation")[8:]) == {4} and not reasons(cluster)


def test_a_warm_up_by_hand_is_extrapolated_once_it_has_ended():
    cluster = run(120, inner=by_hand)
    (reason,) = reasons(cluster)
    assert "still rising" in reason and logged(cluster, "extrapolation")[-1] == 4


@pytest.mark.parametrize("inner", [by_hand, by_scheduler])
def test_a_warm_up_to_the_rates_of_pretraining_ends_the_early_phase(inner):
    cluster = run(80, inner=inner, options={"lr": 1 / WIDTH})
    assert logged(cluster, "sync_every", "interval") == [1, 16]
    assert len(logged(cluster, "extrapolation")) <= 4 * 4 and "as in pretraining" in reasons(cluster)[-1]


@pytest.mark.parametrize(("rate", "momentum", "is_lengthened"), [(1e-5, 0.9, True), (0.1, 0, True), (0.1, 0.9, False)])
def test_only_fast_sgd_with_momentum_keeps_the_step_of_the_mean_in_the_early_phase(rate, momentum, is_lengthened):
    cluster = run(40, inner=torch.optim.SGD, options={"lr": rate, "momentum": momentum})
    rates = logged(cluster, "outer_lr")
    assert min(rates) > 1.5 if rate < 0.1 else set(rates) == {1}  # That of averaged tensors needs the trust region too.
    assert (max(logged(cluster, "table_gain")) * max(rates) > 6) == is_lengthened


def test_at_the_rates_of_pretraining_only_short_rounds_look_ahead_and_averaged_tensors_take_the_step_of_the_mean():
    events = map(json.loads, run(120, options={"lr": 1 / WIDTH}).records())
    merges = [event for event in events if event["event"] == "merge"]
    assert any("retraction" in merge for merge in merges if merge["clock"] < 64)
    assert {(merge["outer_lr"], merge.get("retraction")) for merge in merges if merge["clock"] > 80} == {(1, None)}


def test_an_adapter_is_trusted_by_its_rank():
    factors = logged(run(40, options={"lr": 0.1 / 16}, shape=(16, 1024)), "extrapolation")
    assert max(factors) == pytest.approx(2)


def test_the_trust_region_bounds_the_factor():
    cluster = run(40, options={"lr": 0.1 / WIDTH})
    assert max(logged(cluster, "extrapolation")) == pytest.approx(2) == cluster.status()["effective"]["extrapolation"]


def test_at_the_rates_of_pretraining_the_fitted_values_follow_the_early_phase():
    cluster = run(200, options={"lr": 1 / WIDTH})
    assert logged(cluster, "sync_every", "interval") == [1, 2, 4, 8, 16]
    last = [event for event in map(json.loads, cluster.records()) if event["event"] == "merge"][-1]
    assert last["outer_lr"] == pytest.approx(0.7)
    assert not last.keys() & {"outer_momentum", "iso_gain", "iso_floor", "retraction"}


def pretraining(learners=8, options=(), **settings):
    specs = [LearnerSpec(f"l{i}") for i in range(learners)]
    return run(170, learners=specs, options={"lr": 1 / 16} | dict(options), shape=(16, 16), **settings)


def test_eight_learners_that_pretrain_sync_more_often_and_look_ahead():
    """The cluster's invariants check that the learners are sent the weights plus that share of the last step."""
    cluster, lookahead = pretraining(), 0.5 * 1.25 * 9 * (7 / 8) / 8
    assert cluster.status()["fitted"]["sync_every"] == "8"
    assert logged(cluster, "lookahead")[-1] == pytest.approx(lookahead, rel=1e-3)
    assert logged(cluster, "outer_lr")[-1] == pytest.approx(0.64 / (1 + lookahead) ** 0.5, rel=1e-3)


@pytest.mark.parametrize(
    "other",
    [
        {"learners": 7},
        {"learners": 9, "options": {"lr": RATE}},
        {"learners": 9, "trust_radius": 0},
        {"learners": 9, "outer_lr": 0.5},
        {"options": {"betas": (0.0, 0.99)}},
        {"downlink_dtype": "f32"},
    ],
    ids=str,
)
def test_other_runs_are_sent_the_global_weights_themselves(other):
    cluster = pretraining(**other)
    assert logged(cluster, "clock")[-1] > 150 and not logged(cluster, "lookahead")
    assert sum("does not look ahead" in line for line in cluster.log_lines()) == ("downlink_dtype" in other)


@pytest.mark.parametrize("name", ["outer_lr", "outer_momentum", "iso_gain", "iso_floor"])
def test_an_outer_step_that_the_user_sets_stays_fixed(name):
    ours, fixed = (run(40, **{name: 0.5}, **more) for more in ({}, {"trust_radius": 0}))
    torch.testing.assert_close(ours.global_parameters(), fixed.global_parameters(), rtol=0, atol=0)
    assert (len(reasons(ours)), reasons(fixed)) == (1, [])


def test_an_interval_that_the_user_sets_stays_fixed():
    cluster = run(40, sync_every=8)
    assert cluster.status()["effective"]["sync_every"] == 8 and logged(cluster, "extrapolation")[-1] == 4


def test_pretrain_is_another_name():
    ours, other = (run(20, preset=name).global_parameters() for name in ("auto", "pretrain"))
    torch.testing.assert_close(ours, other, rtol=0, atol=0)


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
            diloco.DiLoCoOptimizer(
                torch.optim.Adam(model.parameters(), RATE), model, syncer.endpoint, learner_id=name, preset=name
            )
            for name, model in zip(("auto", "pretrain"), models, strict=True)
        ]

        def step():
            for model, optimizer in zip(models, optimizers, strict=True):
                for weight in model.parameters():
                    weight.grad = 1 + torch.randn_like(weight)
                optimizer.step()
            return syncer.status()["effective"]["extrapolation"] > 1.5 and "retraction" in log.read_text()

        until(step)
        assert "extrapolation: the outer step is " in run_diloco("status", syncer.endpoint).stdout
        for optimizer in optimizers:
            optimizer.close()
    assert run_diloco("replay", log, "--capture", capture).returncode == 0


def test_merges_with_a_lookahead_replay(tmp_path):
    log, capture = tmp_path / "events.jsonl", tmp_path / "capture"
    models, steps = [nn.ParameterDict({"up": torch.zeros(16, 16)}) for _ in range(8)], count(1)
    with diloco.Syncer(event_log=log, capture=capture, preset="auto", num_fragments=1, shutdown_s=0.1) as syncer:
        optimizers = [
            diloco.DiLoCoOptimizer(torch.optim.Adam(model.parameters()), model, syncer.endpoint, learner_id=f"l{i}")
            for i, model in enumerate(models)
        ]

        def step():
            rate = 0.01 * min(next(steps), 20)  # A long warm-up ends the early phase.
            for model, optimizer in zip(models, optimizers, strict=True):
                model.up.grad, optimizer.param_groups[0]["lr"] = 1 + torch.randn_like(model.up), rate
                optimizer.step()
            return log.read_text().count('"lookahead"') > 1

        until(step)
        for optimizer in optimizers:
            optimizer.close()
    assert run_diloco("replay", log, "--capture", capture).returncode == 0


def test_learners_that_finish_one_after_the_other_share_the_last_outer_step(tmp_path):
    log, capture = tmp_path / "events.jsonl", tmp_path / "capture"
    models = [nn.ParameterDict({"up": torch.zeros(16, 16)}) for _ in range(4)]
    settings = {"preset": "auto", "num_fragments": 1, "sync_every": 200, "shutdown_s": 0.1}
    with diloco.Syncer(event_log=log, capture=capture, **settings) as syncer:
        optimizers = [
            diloco.DiLoCoOptimizer(
                torch.optim.Adam(model.parameters(), 0.1),
                model,
                syncer.endpoint,
                learner_id=f"l{i}",
                join_timeout_s=100,
            )
            for i, model in enumerate(models)
        ]
        for model, optimizer in list(zip(models, optimizers, strict=True)) * 130:
            model.up.grad = 1 + torch.randn_like(model.up)
            optimizer.step()
        for optimizer in optimizers:
            optimizer.close(finish=True)
    merges = [event for event in map(json.loads, log.read_text().splitlines()) if event["event"] == "merge"]
    assert [(len(one["members"]), one["share"]) for one in merges] == [(1, 0.25)] * 4
    assert [one["retraction"] for one in merges] == pytest.approx([0.75 * 0.9 * 0.25**2] * 4)
    assert run_diloco("replay", log, "--capture", capture).returncode == 0


def test_a_released_run_keeps_its_rule_until_the_radius_is_given(tmp_path):
    state = shutil.copytree(RELEASED / "c6fbc99" / "a" / "state", tmp_path / "state")
    stored = light.stored_settings(str(state))

    def radius(**given):
        with diloco.Syncer(preset="auto", num_fragments=stored["num_fragments"], state_dir=state, **given) as syncer:
            return syncer.status()["settings"]["trust_radius"]

    assert [radius(), radius(), radius(trust_radius=0.2), radius()] == ["0", "0", "0.2", "0.2"]
    assert light.chosen_settings(stored, set())["trust_radius"] == "0"  # as a take-over has them


def preset_of(out, trainer=True, **options):
    options = LaunchOptions(["train.py"], str(out), 2, 1, 1, 0, 0, 60, trainer=trainer, **options)
    return with_default_preset(options).settings.get("preset")


def test_auto_is_the_default_of_a_new_run_under_trainer(tmp_path):
    assert preset_of(tmp_path) == preset_of(tmp_path, settings={"sync_every": "4"}) == "auto"
    assert preset_of(tmp_path, settings={"preset": "none"}) == "none"
    assert preset_of(tmp_path, trainer=False) is None
    assert preset_of(tmp_path, settings={"trigger": "arrival"}) is None  # The preset's codecs would be refused.


def test_a_stored_run_under_trainer_keeps_its_preset(tmp_path):
    out = shutil.copytree(RELEASED / "c6fbc99" / "t", tmp_path / "run")
    assert preset_of(out) == preset_of(tmp_path / "new", from_snapshot=str(out / "state")) == "pretrain"
    shutil.rmtree(out / "state")
    assert preset_of(out) == "pretrain"
    shutil.copytree(RELEASED / "521c019" / "state", out / "state")
    assert preset_of(out) == "none"
