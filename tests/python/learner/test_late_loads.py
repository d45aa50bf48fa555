"""Weights that are loaded after joining. Every step adds 1 to every weight."""

import pytest
import torch
from described import describe_launch
from launched import until
from torch import nn
from toys import alone, snapshot

import diloco

REPLACED = "so the global weights have replaced them"


class Incarnation:
    def __init__(self, syncer, bare=False, **options):
        self.model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        for parameter in self.model.parameters():
            parameter.data.zero_()
            parameter.grad = -torch.ones_like(parameter)
        self.old, inner = (
            {n: t + 2 for n, t in snapshot(self.model).items()},
            torch.optim.SGD(self.model.parameters(), 1),
        )
        if bare:
            self.steps = [inner, diloco.Learner(self.model, syncer.endpoint, **options)]
        else:
            self.steps = [diloco.DiLoCoOptimizer(inner, self.model, syncer.endpoint, tokens=lambda: 1, **options)]
        self.learner = self.steps[-1]

    def train(self, steps):
        for one in self.steps * steps:
            one.step()
        return self

    def finish(self):
        self.learner.close(finish=True)
        return torch.cat([one.flatten() for one in self.model.parameters()]).unique().tolist()

    def load(self):
        self.model.load_state_dict(self.old)

    def load_one_layer(self):
        self.model[1].load_state_dict({name: self.old[f"1.{name}"] for name in ("weight", "bias")})

    def copy(self):
        for name, parameter in self.model.named_parameters():
            parameter.data.copy_(self.old[name])

    def copy_with_optimizer(self):
        self.copy()
        self.learner.load_state_dict(self.learner.inner.state_dict())

    def load_and_recover(self):
        self.load()
        self.learner.recover()


@pytest.mark.parametrize("how", ["load", "load_one_layer", "copy", "copy_with_optimizer", "load_and_recover"])
def test_a_restarted_learner_continues_from_the_global_weights(how, caplog):
    with alone(4) as syncer:
        Incarnation(syncer).train(40).finish()
        getattr(incarnation := Incarnation(syncer), how)()
        assert incarnation.train(8).finish() == [48]
    assert caplog.text.count(REPLACED) == 1
    assert "[weights-loaded-late]" in caplog.text


@pytest.mark.parametrize(
    ("how", "bare", "end"), [("load", False, 48), ("copy_with_optimizer", False, 48), ("load", True, 47)]
)
def test_a_load_during_training_does_not_set_the_run_back(how, bare, end, caplog):
    with alone(4) as syncer:
        getattr(incarnation := Incarnation(syncer, bare).train(40), how)()
        assert incarnation.train(8).finish() == [end]
    assert REPLACED in caplog.text and "jumped" not in caplog.text


def test_a_load_before_the_end_is_not_delivered():
    with alone(4) as syncer:
        (incarnation := Incarnation(syncer).train(41)).copy_with_optimizer()
        assert incarnation.finish() == [40]


@pytest.mark.parametrize("bare", [False, True])
def test_a_copy_during_training_is_reported(bare, caplog):
    with alone(4) as syncer:
        incarnation = Incarnation(syncer, bare).train(70)
        assert "jumped" not in caplog.text
        incarnation.copy()
        incarnation.train(100)
        assert "the weights have jumped" in caplog.text
        incarnation.finish()


@pytest.mark.parametrize("bare", [False, True])
def test_a_new_run_takes_loaded_weights_and_a_swap_for_evaluation_loses_nothing(bare, caplog):
    with alone(4) as syncer:
        (incarnation := Incarnation(syncer, bare)).load()
        trained = snapshot(incarnation.train(42).model)
        incarnation.load()
        incarnation.model.load_state_dict(trained)
        assert incarnation.train(6).finish() == [50]
    assert REPLACED not in caplog.text and "jumped" not in caplog.text


@pytest.mark.parametrize("how", ["load", "load_one_layer", "copy", "copy_with_optimizer", "load_and_recover"])
def test_a_launched_script_that_loads_after_joining_a_new_run_is_refused(how, monkeypatch):
    describe_launch(monkeypatch, is_launched=True)
    with alone(4) as syncer, (incarnation := Incarnation(syncer)).learner as optimizer:
        assert optimizer.learner.stats()["steps"] == 0
        with pytest.raises(ValueError, match=r"(?s)would count as an update.*optimizer\.steps.*\[refused-loop\]"):
            getattr(incarnation, how)(), incarnation.train(1)
        with pytest.raises(ValueError, match="would count as an update"):
            incarnation.train(1)
        assert incarnation.finish() and syncer.status()["rounds_merged"] == 0


def test_a_launched_bare_learner_is_refused_for_such_a_load(monkeypatch):
    describe_launch(monkeypatch, is_launched=True)
    with alone(4) as syncer, diloco.Learner(model := nn.Linear(9, 9), syncer.endpoint) as learner:
        model.load_state_dict(nn.Linear(9, 9).state_dict())
        with pytest.raises(ValueError, match="would count as an update"):
            learner.step()


@pytest.mark.parametrize(("how", "end"), [("the same weights", 8), ("a warm-up", 9)])
def test_a_launched_script_may_load_the_runs_weights_or_warm_its_kernels_up(how, end, monkeypatch, caplog):
    describe_launch(monkeypatch, is_launched=True)
    with alone(4) as syncer:
        (incarnation := Incarnation(syncer)).learner.recover()
        incarnation.learner.inner.step() if how == "a warm-up" else incarnation.model.load_state_dict(
            snapshot(incarnation.model)
        )
        assert incarnation.train(8).finish() == [end]
    assert "[weights-loaded-late]" not in caplog.text


def test_weights_that_are_loaded_before_the_global_ones_arrive_are_not_added_to_them(tmp_path, caplog):
    settings = {"preset": "finetune", "wire_dtype": "f32", "state_dir": tmp_path}
    with diloco.Syncer(**settings) as syncer:
        Incarnation(syncer).train(40).finish()
    with diloco.Syncer(**settings) as syncer:  # it waits for newer weights before it sends the stored ones
        (incarnation := Incarnation(syncer, join_timeout_s=0)).load()
        incarnation.model.zero_grad()
        incarnation.train(1)
        until(syncer.weights)
        until(lambda: incarnation.train(1) and REPLACED in caplog.text)
        assert incarnation.finish() == [40]
