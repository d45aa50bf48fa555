"""`pretrain` on models that are no plain transformers, and outer steps that diverge."""

import pytest
import torch
from byte_task import Network, Run

from diloco.sim import LearnerSpec, VirtualCluster

KEPT = torch.rand(48, 48, generator=torch.Generator().manual_seed(0)) < 0.25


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


def pruned_midway(**settings):
    run = Run(step_s=(1, 1), **settings)
    run.run_until(50)
    for trainee in run.trainees.values():
        trainee.optimizer.register_step_post_hook(lambda *_, own=trainee.model.mid.weight: own.data.mul_(KEPT))
    run.final_loss()
    return run


def test_a_diverging_outer_step_is_named_and_no_learner_is_blamed():
    run = pruned_midway()
    (line,) = run.said("the outer step diverges on 'mid.weight'")
    assert "iso_gain" in line and "merge_overrides" in line
    assert run.named() == set() and run.status()["refused"] == {}


@pytest.mark.parametrize("remedy", [{"iso_gain": 1}, {"merge_overrides": "mid=mean"}], ids=str)
def test_its_remedies_work(remedy):
    run = pruned_midway(**remedy)
    assert not run.said("diverges") and run.global_parameters()["mid.weight"][~KEPT].abs().max() < 0.05


@pytest.mark.parametrize(("rate", "diverges"), [(2.5, True), (1.9, False)])
def test_an_outer_rate_that_is_too_high_is_named(rate, diverges):
    cluster = VirtualCluster([LearnerSpec("a")], layout={"w": (8, 8)}, learning_rate=0.5, outer_lr=rate)
    cluster.run_until(400)
    assert any("diverges on 'w'" in line and "Lower outer_lr" in line for line in cluster.log_lines()) == diverges
    assert any("[outer-step-diverges]" in line for line in cluster.log_lines()) == diverges


def test_a_conv1d_weight_is_merged_like_that_of_a_conv2d():
    def merged(*shape):
        dice = torch.Generator().manual_seed(0)

        def step(_, tensors):
            tensors["w"] += torch.randn(shape, generator=dice)

        cluster = VirtualCluster([LearnerSpec("a")], layout={"w": shape}, step=step, preset="pretrain")
        cluster.run_until(40)
        return cluster.global_parameters()["w"].flatten()

    assert merged(24, 24, 3).equal(merged(24, 24, 1, 3))
    assert not merged(4, 24, 16).equal(merged(4, 24, 1, 16))  # experts stay a stack
