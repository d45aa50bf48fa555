"""`auto` on models that are no plain transformers, and outer steps that diverge."""

import json
from collections import OrderedDict
from functools import partial

import pytest
import torch
from byte_task import HELD_OUT, STEPS, Network, Run, Trainee, decay
from torch import nn

from diloco.sim import LearnerSpec, VirtualCluster

KEPT = torch.rand(48, 48, generator=torch.Generator().manual_seed(0)) < 0.25
KINDS = pytest.mark.parametrize(
    "kind", [{}, {"dtype": torch.bfloat16}, {"step_s": 90.0}], ids=["plain", "bf16", "slow"]
)


def sparse():
    model = Network()
    model.mid.weight.data *= KEPT
    model.mid.weight.register_hook(lambda gradient: gradient * KEPT)
    return model


def test_elements_that_no_learner_moves_stay_where_they_are():
    run = Run(model=sparse)
    run.run_until(100)
    for weights in (run.global_parameters(), run.parameters(0)):
        assert weights["mid.weight"].ne(0).equal(KEPT)


def pruned_midway(learners=2, **settings):
    run = Run(step_s=(1,) * learners, batches=(32,) * learners, **settings)
    run.run_until(50)
    for trainee in run.trainees.values():
        trainee.optimizer.register_step_post_hook(lambda *_, own=trainee.model.mid.weight: own.data.mul_(KEPT))
    run.final_loss()
    return run


@pytest.mark.parametrize("learners", [2, 8])
def test_the_preset_damps_a_matrix_that_is_pruned_midway(learners):
    run = pruned_midway(learners)
    assert not run.said("[outer-step-diverges]")
    assert run.global_parameters()["mid.weight"][~KEPT].abs().max() < 0.05 and run.final_loss() < 2.7


@pytest.mark.parametrize("given", [{"fit": False}, {"iso_gain": 3}], ids=str)
def test_a_diverging_outer_step_is_named_and_no_learner_is_blamed(given):
    run = pruned_midway(**given)
    (line,) = run.said("the outer step diverges on 'mid.weight'")
    assert "--setting iso_gain=1)" in line and "merge_overrides" in line
    assert run.named() == set() and run.status()["refused"] == {}


@pytest.mark.parametrize("remedy", [{"iso_gain": 1}, {"merge_overrides": "mid=mean"}], ids=str)
def test_its_remedies_work(remedy):
    run = pruned_midway(fit=False, **remedy)
    assert not run.said("diverges") and run.global_parameters()["mid.weight"][~KEPT].abs().max() < 0.05


@pytest.mark.parametrize(("rate", "diverges"), [(2.5, True), (1.9, False), (1.25, False)])
def test_an_outer_rate_that_is_too_high_is_named(rate, diverges):
    cluster = VirtualCluster([LearnerSpec("a")], preset="none", layout={"w": (8, 8)}, learning_rate=0.5, outer_lr=rate)
    cluster.run_until(400)
    assert any("diverges on 'w'" in line and "outer_lr to 1.25" in line for line in cluster.log_lines()) == diverges
    assert any("[outer-step-diverges]" in line for line in cluster.log_lines()) == diverges


def adamw(model, rate):
    return torch.optim.AdamW(model.parameters(), rate, fused=True)


def sgd(model, rate):
    return torch.optim.SGD(model.parameters(), rate, momentum=0.9)


def muon(model, rate):
    return torch.optim.Muon([one for one in model.parameters() if one.dim() == 2], rate)


class Regression:
    """A narrow network that reaches the bottom of its valley within one sync interval."""

    def __init__(self, learners, steps, rate=0.03, optimizer=adamw, dtype=torch.float32, step_s=1.0, **settings):
        self.rate, self.optimizer, self.dtype, self.trainees = rate, optimizer, dtype, {}
        torch.manual_seed(0)
        self.teacher, self.held_out = torch.randn(16, 10) / 4, torch.randn(1000, 16)
        self.cluster = VirtualCluster(
            [LearnerSpec(f"l{i}", step_s, jitter=0.05) for i in range(learners)],
            model=lambda _: self.model(),
            step=self.step,
            **{"preset": "auto"} | settings,
        )
        self.train_until(steps * step_s)

    def train_until(self, seconds):
        self.cluster.run_until(seconds)
        assert self.cluster.check() == []
        with torch.random.fork_rng():  # Making a model sets the seed, so the learners would see their batches again.
            (trained := self.model()).load_state_dict(self.cluster.global_parameters())
        self.loss = self.loss_of(trained, self.held_out).item()
        self.warnings = [line for line in self.cluster.log_lines() if "[outer-step-diverges]" in line]

    def losses_alone(self, steps):
        model, losses = self.model(), []
        for _ in range(steps):
            self.step("alone", model)
            losses.append(self.loss_of(model, self.held_out).item())
        return losses

    def model(self):
        torch.manual_seed(1)
        return nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 10)).to(self.dtype)

    def loss_of(self, model, inputs):
        return nn.functional.mse_loss(model(inputs.to(self.dtype)).float(), (inputs @ self.teacher).tanh())

    def step(self, learner, model):
        if learner not in self.trainees:
            self.trainees[learner] = self.optimizer(model, self.rate)
        self.trainees[learner].zero_grad()
        self.loss_of(model, torch.randn(32, 16)).backward()
        self.trainees[learner].step()
        return 32


@pytest.mark.parametrize(("optimizer", "rate"), [(adamw, 5e-3), (sgd, 0.1), (muon, 0.02)])
def test_a_run_that_trains_well_keeps_its_gain(optimizer, rate):
    run = Run(optimizer=lambda model: optimizer(model, rate))
    assert run.final_loss() < 2.4 and not run.said("[outer-step-diverges]")


@KINDS
def test_a_narrow_network_at_a_high_rate_is_damped(kind):
    assert Regression(2, 400, **kind).loss < 0.002 and Regression(2, 400, fit=False, **kind).loss > 1
    run = Regression(2, 400, 0.06, **kind)
    assert run.loss < 0.05 and not run.warnings


def test_an_outer_step_that_the_user_has_fixed_is_not_damped_but_gets_a_warning():
    run = Regression(2, 400, outer_lr=0.7, iso_gain=3)
    (warning,) = run.warnings
    assert run.loss > 1 and "--setting iso_gain=1)" in warning
    assert Regression(2, 400, outer_lr=0.7, iso_gain=1).loss < 0.02


@pytest.mark.parametrize("optimizer", [sgd, muon])
def test_other_optimizers_are_damped_too(optimizer):
    assert Regression(2, 400, 0.1, optimizer).loss < 0.02 and Regression(8, 200, 0.1, optimizer).loss < 0.02


@pytest.mark.parametrize("learners", [2, 8])
def test_sgd_with_momentum_at_a_high_rate_reaches_the_loss_of_the_script(learners):
    """A swing in the early phase would switch off the ReLUs for good, and leave a loss of over 3."""
    optimizer = partial(sgd, rate=0.3)
    alone = Trainee(Network(), 32, optimizer)
    for step in range(learners * STEPS):
        alone.step(decay(step / learners, step))
    run = Run(step_s=(1,) * learners, batches=(32,) * learners, optimizer=optimizer)
    assert run.final_loss() < 1.02 * alone.model(HELD_OUT).item()


@KINDS
def test_sgd_with_momentum_does_not_explode_in_the_early_phase(kind):
    assert Regression(8, 126, 0.5, sgd, **kind).loss < 0.03


def test_a_syncer_that_restarts_in_the_early_phase_stays_careful_with_sgd():
    run = Regression(8, 80, 0.5, sgd)
    run.cluster.kill_syncer()
    run.cluster.run_until(81)
    run.cluster.start_syncer()
    run.train_until(126)
    assert run.loss < 0.03


def test_a_dip_of_the_learning_rate_does_not_switch_the_damping_off():
    def dipping(model, rate):
        optimizer = adamw(model, rate)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1e-3 if 40 <= step < 48 else 1)
        optimizer.register_step_post_hook(lambda *_: schedule.step())
        return optimizer

    assert Regression(8, 200, optimizer=dipping).loss < 0.05


class BesideABackbone(Regression):
    """Most weights descend a noisy slope at a low rate, so their rounds agree and keep the extrapolation high."""

    def model(self):
        model = super().model()
        model[1].backbone = nn.ParameterList(torch.zeros(32, 32) for _ in range(6))
        return model

    def step(self, learner, model):
        if learner not in self.trainees:
            groups = [{"params": model[1].parameters(), "lr": 1e-4}, {"params": model[::2].parameters()}]
            self.trainees[learner] = torch.optim.AdamW(groups, self.rate, fused=True)
            self.trainees[learner].register_step_pre_hook(lambda *_: self.slope(model[1].backbone))
        return super().step(learner, model)

    def slope(self, weights):
        for weight in weights:
            weight.grad = 1 + torch.randn_like(weight)


def test_healthy_fragments_do_not_keep_one_that_overshoots_from_being_damped():
    assert BesideABackbone(4, 800, 0.01).loss < 0.1


class LinearProbe(Regression):
    def model(self):
        torch.manual_seed(1)
        return nn.Sequential(OrderedDict(head=nn.Linear(16, 10))).to(self.dtype)


@pytest.mark.parametrize(("learners", "rate"), [(2, 0.1), (8, 0.03), (8, 0.018)])
@KINDS
def test_an_output_layer_does_not_swing_up_in_the_early_phase(learners, rate, kind):
    assert LinearProbe(learners, 126, rate, **kind).loss < 0.05  # The script alone has 0.03 to 0.05.


@pytest.mark.parametrize(("learners", "rate"), [(2, 0.1), (4, 0.1), (8, 0.03)])
@KINDS
def test_an_output_layer_stays_near_the_loss_of_the_script_wherever_the_early_phase_is_cut_short(learners, rate, kind):
    run, losses = LinearProbe(learners, 40, rate, **kind), []
    for step in range(48, 129, 8):
        run.train_until(step * kind.get("step_s", 1))
        losses.append(run.loss)
    alone = run.losses_alone(128 * learners)[48 * learners :]
    assert max(losses) < 1.25 * max(alone)  # A swing that is damped late reaches three to ten times as much.


def test_the_early_phase_of_many_learners_is_damped_within_the_trust_region_too():
    run = Regression(8, 96, rate=0.01)
    assert run.loss < 0.1
    run.train_until(200)
    assert run.loss < 0.05


def test_a_damped_matrix_stays_damped_in_the_long_round_after_an_outage():
    cluster = Regression(2, 200, 0.06).cluster
    damped, factor = min(cluster.status()["rule"]["factors"].items(), key=lambda entry: entry[1])
    for is_cut, until in ((True, 400), (False, 440)):
        for learner in range(2):
            cluster.partition_learner(learner, is_cut)
        cluster.run_until(until)
    merges = [event for event in map(json.loads, cluster.records()) if event["event"] == "merge"]
    long = [one for one in merges if one["members"][0]["steps"] > 144 and str(one["fragment"]) == damped]
    assert factor < 0.7 and max(one["iso_gain"] * one["outer_lr"] / (1 - 0.6) for one in long) < 1.1


def test_the_advice_for_an_overshoot_works_with_many_learners():
    assert "--setting iso_gain=1)" in Regression(8, 200, fit=False).warnings[0]
    assert Regression(8, 200, iso_gain=1).loss < 0.02


def test_a_conv1d_weight_is_merged_like_that_of_a_conv2d():
    def merged(*shape):
        dice = torch.Generator().manual_seed(0)

        def step(_, tensors):
            tensors["w"] += torch.randn(shape, generator=dice)

        cluster = VirtualCluster([LearnerSpec("a")], layout={"w": shape}, step=step, fit=False)
        cluster.run_until(40)
        return cluster.global_parameters()["w"].flatten()

    assert merged(24, 24, 3).equal(merged(24, 24, 1, 3))
    assert not merged(4, 24, 16).equal(merged(4, 24, 1, 16))  # experts stay a stack
