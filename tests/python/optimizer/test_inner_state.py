"""Inner optimizers that nest, shard or quantise their state, and their part of a checkpoint."""

from __future__ import annotations

import copy
import io

import numpy as np
import pytest
import torch
from odd_optimizers import HALVING, Averaging, Boxed, Hidden, Quantised, backward, train, values, wrap
from recovering import assert_equal, meanwhile
from torch import nn
from toys import QUICK, small_model

import diloco


def after_a_nan(make):
    model = small_model()
    with diloco.Syncer(**HALVING) as live, wrap(make(model.parameters()), model, live.endpoint) as opt:
        train(model, opt, 5)
        backward(model, 0, float("nan"))
        opt.step()
        train(model, opt, 9)
    return model, opt


@pytest.mark.parametrize("make", [Averaging, Quantised, torch.optim.NAdam, torch.optim.ASGD])
def test_the_reset_after_a_nan_leaves_a_valid_state(make, caplog):
    model, opt = after_a_nan(make)
    assert caplog.text.count("the inner optimizer's state is reset") == 1
    assert (model[0].weight - small_model()[0].weight).abs().max() < 0.2
    state = opt.state[model[0].weight]
    assert all(state[key].min() > 0 for key in state.keys() & {"table", "mu_product", "eta"})


def test_state_that_the_constructor_made_is_reset_in_place(caplog):
    class Eager(torch.optim.Optimizer):
        def __init__(self, params):
            super().__init__(params, {})
            self.state.update({p: {"speed": torch.zeros_like(p)} for p in self.param_groups[0]["params"]})

        def step(self):
            for p in self.param_groups[0]["params"]:
                p.data.sub_(self.state[p]["speed"].lerp_(p.grad, 0.5), alpha=0.05)

    model, _ = after_a_nan(Eager)
    assert caplog.text.count("the inner optimizer's state is reset") == 1
    assert all(parameter.isfinite().all() for parameter in model.parameters())


def test_a_reset_that_cannot_work_says_so(caplog):
    class Adaptive(torch.optim.SGD):
        def step(self):
            group = self.param_groups[0]
            group["scale"] = group.get("scale", 0.0) + float(group["params"][0].grad.norm())
            super().step()

    after_a_nan(Adaptive)
    assert "could not be reset for '0.weight'" in caplog.text
    assert "Adaptive keeps values that are not finite outside the parameters' state ('scale')" in caplog.text


def recovered_from(make):
    with diloco.Syncer(**QUICK, shutdown_s=0.1) as live:
        model, joiner = small_model(), small_model()
        masters = (lambda inner: inner.made) if make is Hidden else lambda _: None
        inner, new = make(model.parameters()), make(joiner.parameters())
        with wrap(inner, model, live.endpoint, learner_id="a", masters=masters(inner)) as donor:
            while donor.stats()["contributions_merged"] < 4:
                train(model, donor, 1)
            model.zero_grad()
            with wrap(new, joiner, live.endpoint, learner_id="b", masters=masters(new)) as opt:
                meanwhile(opt.recover, donor.step)
    return [one.state[net[0].weight] | one.param_groups[0] for one, net in [(inner, model), (new, joiner)]]


def test_quantised_state_is_recovered_in_its_own_class():
    given, taken = recovered_from(Quantised)
    assert type(taken["speed"]) is Boxed
    assert taken["updates"] == given["updates"] > 0
    assert_equal((taken["speed"].inner, taken["table"]), (given["speed"].inner, given["table"]))


def test_a_recovery_that_brings_no_state_says_so(caplog):
    recovered_from(Hidden)
    assert "no optimizer state came for 4 of 4 parameters" in caplog.text


def test_methods_of_the_inner_optimizer_are_forwarded(nobody):
    model = small_model()
    first, second = Averaging(model[0].parameters()), torch.optim.SGD(model[2].parameters())
    first.optimizer = second
    for inner in (first, [first, second]):
        with wrap(inner, model, nobody) as opt:
            opt.eval()
            assert not first.param_groups[0]["train_mode"]
            opt.train()
            assert first.param_groups[0]["train_mode"]
            assert not any(hasattr(opt, name) for name in ("consolidate_state_dict", "optimizer", "_switch"))


def test_the_wrapper_passes_for_its_optimizer(nobody):
    class Skipping(torch.optim.SGD):
        latest_loss = 0.0

        def step(self, *, limit):
            self.has_skipped = self.latest_loss > limit

    with wrap(Skipping((model := small_model()).parameters()), model, nobody) as opt:
        assert isinstance(opt, Skipping) and isinstance(opt, diloco.DiLoCoOptimizer)
        opt.latest_loss = 9.0
        opt.step(limit=5.0)
        assert opt.has_skipped and opt.inner.latest_loss == 9.0 and not isinstance(opt, torch.optim.Adam)
        assert type(twin := copy.deepcopy(opt)) is diloco.DiLoCoOptimizer and isinstance(twin, Skipping)


# ---- checkpoints ----


def layers(order):
    return nn.ModuleDict({name: nn.Linear(3, 3) for name in order})


def saved_by(order, address, groups=lambda model: model.parameters()):
    model = layers(order)
    with wrap(torch.optim.AdamW(groups(model)), model, address) as opt:
        for parameter in model.parameters():
            parameter.grad = torch.randn_like(parameter)
        opt.step()
        return copy.deepcopy((opt.state_dict(), {name: opt.state[p] for name, p in model.named_parameters()}))


@pytest.mark.parametrize("named", [False, True])
def test_state_follows_the_names_when_layers_are_in_another_order(nobody, named):
    def groups(model):
        return model.named_parameters() if named else model.parameters()

    saved, moments = saved_by("abc", nobody, groups)
    model = layers("cab")
    with wrap(torch.optim.AdamW(groups(model)), model, nobody) as opt:
        opt.load_state_dict(saved)
        assert_equal({name: opt.state[p] for name, p in model.named_parameters()}, moments)
        assert opt.param_groups[0].get("param_names") == (list(values(model)) if named else None)


def test_a_parameter_that_changed_its_group_is_refused(nobody):
    def groups(model):
        return [{"params": layer.parameters()} for layer in model.values()]

    saved, _ = saved_by("ab", nobody, groups)
    model = layers("ba")
    with wrap(torch.optim.AdamW(groups(model)), model, nobody) as opt:
        with pytest.raises(ValueError, match=r"'b.bias', 'b.weight' were in another parameter group"):
            opt.load_state_dict(saved)
        assert not opt.state


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_a_checkpoint_without_names_loads_only_in_its_own_order(nobody, order):
    saved, moments = saved_by("ab", nobody)
    del saved["diloco"]["names"], saved["diloco"]["masters"]
    model = layers(order)
    with wrap(torch.optim.AdamW(model.parameters()), model, nobody) as opt:
        if order == "ba":
            with pytest.raises(ValueError, match="paired by position"):
                opt.load_state_dict(saved)
            assert not opt.state
        else:
            opt.load_state_dict(saved)
            assert_equal([opt.state[p] for p in model.parameters()], list(moments.values()))


def test_numpy_hyperparameters_give_a_checkpoint_that_weights_only_loads(nobody):
    model = small_model()
    inner = torch.optim.AdamW(model.parameters(), lr=np.float32(0.5), betas=(np.float64(0.5), np.float64(0.75)))
    inner.param_groups[0] |= {"warm": np.int64(3), "on": np.bool_(True), "marks": np.arange(2)}
    with wrap(inner, model, nobody) as opt:
        train(model, opt, 1)
        opt.state[model[0].bias]["norm"] = np.float64(2)
        torch.save(opt.state_dict(), file := io.BytesIO())
    saved = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    group = saved["param_groups"][0]
    assert [group[key] for key in ("lr", "betas", "warm", "on", "marks")] == [0.5, (0.5, 0.75), 3, True, [0, 1]]
    assert saved["state"][1]["norm"] == 2


def test_a_load_waits_for_weights_that_are_on_their_way(caplog):
    with diloco.Syncer(**HALVING) as live:
        model = small_model()
        with wrap(torch.optim.SGD(model.parameters(), 0.1), model, live.endpoint, learner_id="a") as opt:
            train(model, opt, 3)
        again = small_model(1)
        with wrap(torch.optim.SGD(again.parameters()), again, live.endpoint, learner_id="a", join_timeout_s=0) as new:
            new.load_state_dict(opt.state_dict())
            assert_equal(values(again), values(model))
    assert "without a syncer" not in caplog.text


def test_a_state_without_steps_loads_without_a_warning(nobody, caplog):
    model = small_model()
    with wrap(torch.optim.SGD(model.parameters()), model, nobody) as opt:
        opt.load_state_dict(opt.state_dict())
    assert "loaded without a syncer" not in caplog.text


# ---- islands ----


@pytest.fixture
def island(ranks, cleanup):
    def start(live, name, kind, size=2, **options):
        job = ranks("sharded_state", size, kind=kind, syncer=live.endpoint, learner_id=name, **options)
        cleanup.callback(job.end)
        return job

    return start


def state_of(reports):
    return {name: crc for report in reports for name, crc in report["moments"].items()}


def test_zero_redundancy_state_reaches_other_islands_and_snapshots(syncer, island, tmp_path):
    live = syncer(sync_every=4, num_fragments=3, max_carry_steps=10**6)
    donor = island(live, "a", "zero", steps=8)
    shares = donor.every("trained")
    assert all(0 < len(share["moments"]) < 6 for share in shares)
    live.wait_merges("a", 2, start=0)
    assert diloco.snapshot(live.endpoint, tmp_path / "s")["missing"] == {}
    for kind, size in [("zero", 3), ("plain", 1)]:
        job = island(live, kind, kind, size, leaves=True)
        found = job.every("recovered")
        assert (found[0]["source"], state_of(found)) == ("donor", state_of(shares))
        assert sum(len(one["moments"]) for one in found) == 6
        job.finish()
    donor.end()
    new = syncer(options=["--from-snapshot", str(tmp_path / "s")], sync_every=4, num_fragments=3)
    found = island(new, "a", "zero", snapshot=str(tmp_path / "s"), leaves=True).every("recovered")
    assert (found[0]["source"], state_of(found)) == ("snapshot", state_of(shares))


def test_state_that_differs_between_ranks_is_not_given(syncer, island):
    live = syncer(sync_every=4, num_fragments=3, max_carry_steps=10**6)
    island(live, "a", "per rank", steps=8).every("trained")
    live.wait_merges("a", 2, start=0)
    job = island(live, "b", "per rank", 1, leaves=True)
    assert (job.wait("recovered")["source"], job.wait("recovered")["moments"]) == ("fresh", {})
    job.wait("warning", where=lambda found: "ranks keep different optimizer state" in found["text"])


def test_zero_redundancy_with_masters_gets_over_a_nan_and_resumes(syncer, ranks, cleanup, tmp_path):
    live = syncer(**{key: value for key, value in HALVING.items() if key != "shutdown_s"})
    job = ranks("zero_nan_and_resume", 2, syncer=live.endpoint, file=str(tmp_path / "saved"))
    cleanup.callback(job.end)
    for report in job.finish():
        assert (report["finite"], report["adopted"], report["resumed"]) == (True, True, True)
