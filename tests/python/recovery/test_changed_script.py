"""What a script has changed since its last start takes effect, and what training has changed is restored."""

from collections import defaultdict

import pytest
import torch
from described import describe_launch
from launch import run_diloco
from launched import until
from safetensors.torch import load_file
from torch import nn
from torch.optim import lr_scheduler as schedulers

import diloco
from diloco._model.state.state import State


@pytest.fixture
def start(syncer, tmp_path, monkeypatch, cleanup):
    """Starts the one learner of a run, with a directory as under the launcher."""
    run = syncer(options=["--state-dir", str(tmp_path / "state")], mode="lockstep", sync_every=4, max_tokens=1000)
    describe_launch(monkeypatch, run_dir=str(tmp_path))

    def start(model=None, **options):
        model = model or nn.Linear(4, 4)
        inner = torch.optim.AdamW(model.parameters(), **options)
        wrapped = diloco.DiLoCoOptimizer(
            inner, model, run.endpoint, learner_id="a", tokens=lambda: 1, join_timeout_s=100
        )
        return cleanup.enter_context(wrapped)

    start.run = run
    return start


def train(optimizer, steps, after=lambda: None):
    found = []
    for _ in range(steps):
        (group,) = optimizer.param_groups
        found += [group["lr"], group["weight_decay"], group["betas"][0]]
        for parameter in group["params"]:
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
        after()
    return found


class Halving:
    def __init__(self, optimizer, length):
        self.opt, self.values = optimizer, {"base": optimizer.param_groups[0]["lr"], "steps": 0}
        self.state_dict, self.load_state_dict = self.values.copy, self.values.update

    def step(self):
        self.values["steps"] += 1
        self.opt.param_groups[0]["lr"] = self.values["base"] / 2 ** self.values["steps"]


class Plateau(schedulers.ReduceLROnPlateau):
    def step(self):
        super().step(1.0)


class WithDefaults(schedulers.CosineAnnealingLR):
    def __init__(self, *arguments):
        self.scales = defaultdict(float, head=0.5)
        super().__init__(*arguments)


SCHEDULERS = {
    "with a defaultdict": WithDefaults,
    "cosine": schedulers.CosineAnnealingLR,
    "cycle": lambda one, length: schedulers.OneCycleLR(one, one.defaults["lr"], length + 1),
    "sequence": lambda one, length: schedulers.SequentialLR(
        one, [schedulers.LinearLR(one), schedulers.CosineAnnealingLR(one, length)], [5]
    ),
    "plateau": lambda one, length: Plateau(one, patience=3, factor=0.5),
    "own class": Halving,
}


@pytest.mark.parametrize("kind", SCHEDULERS)
def test_a_new_rate_decay_and_length_give_the_rest_of_the_new_schedule(start, kind, caplog):
    def incarnation(length, **options):
        scheduler = SCHEDULERS[kind](optimizer := start(**options), length)
        optimizer.recover(shared={"scheduler": scheduler})
        found = train(optimizer, 10, scheduler.step)
        optimizer.close(finish=True)
        return found

    new = {"lr": 3e-4, "weight_decay": 0.1}
    incarnation(10, lr=1e-3)
    plain = torch.optim.AdamW(nn.Linear(4, 4).parameters(), **new)
    assert incarnation(30, **new) + incarnation(30, **new) == pytest.approx(
        train(plain, 30, SCHEDULERS[kind](plain, 30).step)[30:]
    )
    (said,) = caplog.messages
    assert "learning rate from" in said and "weight decay from 0.01 to 0.1" in said


@pytest.mark.parametrize("released", [False, True])
def test_a_shared_progress_schedule_keeps_the_scripts_rate(start, monkeypatch, released):
    if released:
        schedule = State.schedule
        monkeypatch.setattr(State, "schedule", lambda self: {k: v for k, v in schedule(self).items() if k != "given"})
    for lr, decay in ((1e-3, 0.01), (3e-4, 0.1)):
        scheduler = diloco.ProgressLR(optimizer := start(lr=lr, weight_decay=decay), warmup=0, decay_from=0.9)
        optimizer.recover(shared={"scheduler": scheduler})
        assert train(optimizer, 5, scheduler.step) == [lr, decay, 0.9] * 5
        optimizer.close(finish=True)


def long_model(length, base, persistent=True):
    model, frequencies = nn.Linear(4, 4), base ** -torch.linspace(0, 1, 16)
    model.register_buffer("angles", torch.outer(torch.arange(length), frequencies).cos(), persistent=persistent)
    model.register_buffer("causal", torch.ones(length, length).tril())
    model.register_buffer("temperature", torch.tensor(length / 100))
    model.register_buffer("projection", torch.randn(16, 16))
    return model


def test_masks_and_buffers_that_are_no_longer_persistent_change_and_other_buffers_stay(start, tmp_path, caplog):
    first = None
    for length, base in ((64, 1e4), (128, 5e5), (256, 1e6), (64, 1e4)):
        optimizer = start(model := long_model(length, base, persistent=length == 64))
        optimizer.recover()
        train(optimizer, 10)
        optimizer.close(finish=True)
        first, fresh = first or model, long_model(length, base)
        assert model.angles.equal(fresh.angles) and model.causal.equal(fresh.causal)
        assert model.projection.equal(first.projection) and model.temperature.equal(first.temperature)
        until(lambda: start.run.status()["storage"]["waiting"] == 0)
        assert run_diloco("export", tmp_path / "state", tmp_path / "model").returncode == 0
        torch.testing.assert_close(load_file(tmp_path / "model"), dict(model.state_dict()), atol=0.01, rtol=0)
    assert len(caplog.messages) == 2
    assert all("'causal', 'angles'" in said and "[script-changed]" in said for said in caplog.messages)


def test_a_persistent_buffer_with_a_new_shape_is_refused(start):
    start(long_model(64, 1e4)).close()
    with pytest.raises(ValueError, match=r"'angles'.*\[refused-layout\]"):
        start(long_model(128, 1e4))


def test_a_learner_with_other_constants_than_a_running_one_is_refused(syncer, cleanup):
    run = syncer()
    old = cleanup.enter_context(diloco.Learner(long_model(64, 1e4, False), run.endpoint, learner_id="old"))
    until(lambda: old.step() and run.status()["learners"][0].get("script"))
    new = cleanup.enter_context(diloco.Learner(long_model(128, 1e4, False), run.endpoint, learner_id="new"))
    with pytest.raises(ValueError, match=r"'old' and 'new' have different masks.*\[refused-frozen\]"):
        until(lambda: not new.step(), timeout_s=30)
