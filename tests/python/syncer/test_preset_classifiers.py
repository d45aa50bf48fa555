"""Small classifiers at high learning rates end near the loss of their script, whenever their run ends."""

import json

import pytest
import torch
from torch import nn

from diloco.sim import LearnerSpec, VirtualCluster

BATCH, FEATURES, CLASSES = 64, 64, 10
KINDS = pytest.mark.parametrize(
    "kind", [{}, {"dtype": torch.bfloat16}, {"step_s": 90.0}], ids=["plain", "bf16", "slow"]
)
MODELS = pytest.mark.parametrize(("hidden", "rate"), [(0, 0.03), (128, 0.01)], ids=["linear", "two-layers"])


class Classifier:
    """A linear teacher labels the samples, and 15 % of the labels are replaced at random."""

    def __init__(self, hidden, rate, learners=1, dtype=torch.float32, step_s=1.0):
        self.hidden, self.rate, self.learners, self.dtype, self.step_s = hidden, rate, learners, dtype, step_s
        self.dice, self.optimizers = torch.Generator().manual_seed(1), {}
        self.teacher = torch.randn(FEATURES, CLASSES, generator=self.dice)
        self.held_out = self.samples(4000)

    def samples(self, count):
        inputs = torch.randn(count, FEATURES, generator=self.dice)
        is_random = torch.rand(count, generator=self.dice) < 0.15
        guesses = torch.randint(CLASSES, (count,), generator=self.dice)
        return inputs.to(self.dtype), torch.where(is_random, guesses, (inputs @ self.teacher).argmax(1))

    def model(self, _=None):
        torch.manual_seed(0)
        first = [nn.Linear(FEATURES, self.hidden), nn.ReLU()] if self.hidden else []
        return nn.Sequential(*first, nn.Linear(self.hidden or FEATURES, CLASSES)).to(self.dtype)

    def step(self, learner, model):
        if learner not in self.optimizers:
            self.optimizers[learner] = torch.optim.Adam(model.parameters(), self.rate, fused=True)
        self.optimizers[learner].zero_grad()
        loss_of(model, self.samples(BATCH)).backward()
        self.optimizers[learner].step()
        return BATCH

    def cluster(self):
        learners = [LearnerSpec(f"l{i}", self.step_s, jitter=0.05) for i in range(self.learners)]
        return VirtualCluster(learners, model=self.model, step=self.step, preset="auto")

    def losses_alone(self, ends):
        """At the same number of batches as the learners have made after each of these steps."""
        model, losses = self.model(), []
        for batches in range(1, ends[-1] * self.learners + 1):
            self.step(0, model)
            if batches / self.learners in ends:
                losses.append(loss_of(model, self.held_out).item())
        return losses

    def losses(self, ends):
        cluster, model, losses = self.cluster(), self.model(), []
        for step in ends:
            cluster.run_until(step * self.step_s)
            model.load_state_dict(cluster.global_parameters())
            losses.append(loss_of(model, self.held_out).item())
        assert cluster.check() == []
        return losses


def loss_of(model, samples):
    return nn.functional.cross_entropy(model(samples[0]).float(), samples[1])


def worst_ratio(*arguments, **kind):
    ends = range(64, 241, 8)
    pairs = zip(
        Classifier(*arguments, **kind).losses(ends), Classifier(*arguments, **kind).losses_alone(ends), strict=True
    )
    return max(launched / alone for launched, alone in pairs)


def last_merge(cluster):
    return [event for event in map(json.loads, cluster.records()) if event["event"] == "merge"][-1]


def is_unchanged(merge):
    return all(merge.get(name) == 1 for name in ("share", "outer_lr", "iso_gain", "iso_floor"))


@MODELS
@KINDS
def test_a_lone_learner_has_the_loss_of_its_script(hidden, rate, kind):
    assert worst_ratio(hidden, rate, **kind) < 1.06  # The global weights are a few steps behind.


@pytest.mark.parametrize("learners", [2, 4])
@MODELS
def test_no_step_of_the_run_is_a_bad_one_to_end_at(hidden, rate, learners):
    assert worst_ratio(hidden, rate, learners) < 1.1  # A swing reaches 1.2 to 1.4.


def test_a_lone_learner_keeps_all_that_it_has_learned_during_an_outage():
    cluster = Classifier(0, 0.03).cluster()
    for is_cut, until in ((False, 150), (True, 350), (False, 390)):
        cluster.partition_learner(0, is_cut)
        cluster.run_until(until)
    merges = [event for event in map(json.loads, cluster.records()) if event["event"] == "merge"]
    assert any(merge["members"][0]["steps"] > 144 for merge in merges) and all(map(is_unchanged, merges))


def test_a_survivor_counts_as_alone_only_when_the_others_have_not_come_back():
    cluster = Classifier(0, 0.03, learners=2).cluster()
    cluster.run_until(150)
    cluster.kill_learner(1)
    cluster.run_until(400)
    assert len(last_merge(cluster)["members"]) == 1 and not is_unchanged(last_merge(cluster))
    cluster.run_until(900)
    assert is_unchanged(last_merge(cluster))


@pytest.mark.parametrize("learners", [1, 2])
def test_the_first_to_find_a_restarted_syncer_is_alone_only_if_it_was_before(learners):
    cluster = Classifier(0, 0.03, learners).cluster()
    cluster.run_until(150)
    cluster.kill_syncer()
    for late in range(1, learners):
        cluster.partition_learner(late)
    cluster.run_until(170)
    cluster.start_syncer()
    cluster.run_until(400)
    merge = last_merge(cluster)
    assert merge["clock"] > 300 and len(merge["members"]) == 1 and is_unchanged(merge) == (learners == 1)
    cluster.run_until(900)
    assert is_unchanged(last_merge(cluster))
