"""Master weights behind 16-bit parameters receive every adoption, or the learner says that they do not."""

from __future__ import annotations

import copy
import functools

import pytest
import torch
from odd_optimizers import HALVING, Hidden, InState, Nested, backward, train, values, wrap
from recovering import assert_equal, meanwhile
from torch import nn
from toys import QUICK, small_model

import diloco
from diloco._model.values.samples import Sample

KINDS = {
    "in state, lazy": InState,
    "in state, eager": functools.partial(InState, eager=True),
    "nested, lazy": Nested,
    "nested, eager": functools.partial(Nested, eager=True),
}
every_kind = pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)


@pytest.fixture
def halving():
    with diloco.Syncer(**HALVING) as live:
        yield live


def model_of(seed=0):
    return small_model(seed).bfloat16()


def assert_masters_round_to(model, inner):
    for parameter in model.parameters():
        master = inner.master(parameter)
        assert master.dtype == torch.float32
        assert torch.equal(master.bfloat16(), parameter)


def start_run(live, make=model_of):
    """Gives the run the weights of seed 0. A bare Learner that makes no step would count as an evaluation process."""
    model = make(0)
    diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters()), model, live.endpoint, learner_id="first").close()


@every_kind
def test_masters_are_found_and_follow_the_join_and_every_adoption(halving, make, caplog):
    start_run(halving)
    model = model_of(1)
    inner = make(model.parameters())
    with wrap(inner, model, halving.endpoint) as opt:
        train(model, opt, 1)
        assert (model[0].weight - model_of(0)[0].weight).abs().max() < 0.05
        for step in range(1, 12, 2):
            train(model, opt, 2 if step > 1 else 1, step)
            assert_equal(values(model), opt.learner.anchor_state_dict())
            assert_masters_round_to(model, inner)
        assert not torch.equal(inner.master(model[0].weight), model[0].weight.float()), "the extra digits are kept"
    assert [record for record in caplog.records if record.levelname == "WARNING"] == []


def test_a_copy_of_the_initial_weights_is_no_master(halving):
    class Remembering(torch.optim.SGD):
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                self.state[parameter].setdefault("start", parameter.detach().float())
            super().step()

    model = model_of()
    with wrap(Remembering(model.parameters(), lr=0.1), model, halving.endpoint) as opt:
        train(model, opt, 6)
        assert torch.equal(opt.state[model[0].weight]["start"], model_of()[0].weight.float())


def test_a_copy_that_follows_only_the_join_is_reported(halving, caplog):
    start_run(halving)
    model = model_of(1)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    inner.slow = [parameter.detach().clone() for parameter in model.parameters()]
    with wrap(inner, model, halving.endpoint) as opt:
        train(model, opt, 4)
    assert_equal(inner.slow, list(values(model_of(0)).values()))
    assert caplog.text.count("copies of the initial weights ('slow') were set to the global weights") == 1
    assert "[optimizer-copies]" in caplog.text


def test_masters_of_dtensors_follow_adoptions_and_are_restored(halving, ranks, cleanup):
    job = ranks("sharded_masters", 2, syncer=halving.endpoint)
    cleanup.callback(job.end)
    assert [(report["adopted"], report["resumed"]) for report in job.finish()] == [(True, True)] * 2


def test_masters_given_as_a_function_may_be_made_later(halving):
    model = model_of()
    inner = Hidden(model.parameters(), eager=False)
    with wrap(inner, model, halving.endpoint, masters=inner.made) as opt:
        train(model, opt, 6)
        assert_equal(values(model), opt.learner.anchor_state_dict())
        assert_masters_round_to(model, inner)


@pytest.mark.parametrize("by_name", [False, True])
def test_masters_given_as_a_mapping_are_synchronised_in_float32(halving, by_name):
    model = nn.ParameterDict({"w": nn.Parameter(torch.ones(4, dtype=torch.bfloat16))})
    inner = Hidden(model.parameters(), lr=2.0**-14)
    master = inner.master(model["w"])
    with wrap(inner, model, halving.endpoint, masters={"w" if by_name else model["w"]: master}) as opt:
        for _ in range(8):
            model["w"].grad = torch.ones_like(model["w"])
            opt.step()
        expected = torch.full((4,), 1 - 4 * 2.0**-14)  # far below the resolution of bfloat16
        assert_equal([halving.weights()["w"], master, opt.learner.anchor_state_dict()["w"]], [expected] * 3)


def over_copies(model):
    copies = [nn.Parameter(parameter.detach().float()) for parameter in model.parameters()]
    return torch.optim.AdamW(copies, lr=0.01), copies


def train_copies(model, copies, opt, steps, first=0):
    for step in range(first, first + steps):
        backward(model, step)
        for parameter, master in zip(model.parameters(), copies, strict=True):
            master.grad = parameter.grad.float()
        opt.step()
        for parameter, master in zip(model.parameters(), copies, strict=True):
            parameter.data.copy_(master)


def test_an_optimizer_over_float32_copies_is_paired_with_the_model(halving):
    start_run(halving, small_model)
    model = model_of(1)
    inner, copies = over_copies(model)
    with wrap(inner, model, halving.endpoint) as opt:
        assert_equal(values(model), values(model_of(0)))
        train_copies(model, copies, opt, 4)
        assert_equal(copies, [halving.weights()[name] for name in values(model)])


def test_equal_copies_are_paired_only_where_their_order_is_certain(nobody):
    model = nn.ParameterList([nn.Parameter(torch.zeros(3, dtype=torch.bfloat16)) for _ in range(2)])
    copies = [nn.Parameter(torch.zeros(3)) for _ in range(2)]
    with wrap(torch.optim.SGD(copies), model, nobody) as opt:
        assert [id(parameter.tensor) for parameter in opt.learner._runtime.replica.parameters] == [
            id(one) for one in copies
        ]
    with pytest.raises(ValueError, match="pass masters="):
        wrap(torch.optim.SGD([{"params": copies[1:]}, {"params": copies[:1]}]), model, nobody)


def test_copies_that_get_no_gradients_are_refused_at_the_first_step(nobody):
    model = model_of()
    with wrap(over_copies(model)[0], model, nobody) as opt, pytest.raises(ValueError, match="only the model has grad"):
        train(model, opt, 1)


@pytest.mark.parametrize(
    ("masters", "error", "words"),
    [
        ([torch.zeros(8)], TypeError, "expected a mapping"),
        ({"nothing": torch.zeros(8)}, ValueError, "got 'nothing'"),
        ({"0.bias": torch.zeros(7)}, ValueError, r"'0.bias' .*got float32 \(7,\)"),
        ({"0.bias": torch.zeros(8)}, ValueError, r"differs from its master weights before the first step \('0.bias'"),
    ],
)
def test_wrong_masters_are_refused(nobody, masters, error, words):
    with pytest.raises(error, match=words):
        diloco.Learner(model_of(), nobody, masters=masters)


def test_masters_that_the_optimizer_does_not_update_are_refused(nobody):
    model = model_of()
    masters = {parameter: parameter.detach().float() for parameter in model.parameters()}
    for given, words in [(masters, "after a step"), (masters.get, "rounded to the nearest")]:
        opt = wrap(Hidden(model.parameters(), lr=1.0), model, nobody, masters=given)
        with opt, pytest.raises(ValueError, match=words):
            train(model, opt, 1)


def test_a_first_step_that_undoes_the_join_is_refused_and_nothing_is_sent(halving):
    start_run(halving)
    before, model = halving.weights(), model_of(1)
    opt = wrap(Hidden(model.parameters()), model, halving.endpoint)
    for _ in range(2):
        with pytest.raises(RuntimeError, match=r"first step has replaced the global weights.*'0.weight'.*masters="):
            train(model, opt, 1)
    opt.close(finish=True)
    assert_equal(halving.weights(), before)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_an_optimizer_that_keeps_undoing_adoptions_is_refused(halving, dtype):
    model, words = small_model().to(dtype), r"keep putting the earlier values back.*masters=.*\[refused-parameters\]"
    with wrap(Hidden(model.parameters()), model, halving.endpoint) as opt, pytest.raises(ValueError, match=words):
        train(model, opt, 60)


def test_a_step_that_repeats_what_an_adoption_took_back_is_training(halving, caplog):
    weights = {"w": nn.Parameter(torch.linspace(1, 2, 64))}
    for steps in (41, 1):  # the second learner joins one step ahead of the global weights
        with diloco.Learner(weights, halving.endpoint) as learner:
            for _ in range(steps):
                weights["w"].data.add_(0.01)
                learner.step()
    assert "masters=" not in caplog.text


@pytest.mark.parametrize("eager", [False, True])
def test_a_checkpoint_restores_masters_to_the_bit(halving, eager, tmp_path):
    def start():
        model = model_of()
        inner = InState(model.parameters(), eager)
        return model, inner, wrap(inner, model, halving.endpoint, learner_id="a")

    model, inner, opt = start()
    train(model, opt, 5)
    opt.close()
    torch.save(opt.state_dict(), tmp_path / "saved")
    again, new, opt = start()
    with opt:
        opt.load_state_dict(torch.load(tmp_path / "saved", weights_only=True))
        assert_equal([new.state[p] for p in again.parameters()], [inner.state[p] for p in model.parameters()])
        assert_equal(values(again), values(model))


@pytest.mark.parametrize("entry", [True, False], ids=["whole", "inner state only"])
def test_an_old_checkpoint_does_not_bring_its_weights_back_through_the_masters(halving, entry):
    model = model_of()
    with wrap(InState(model.parameters(), eager=True), model, halving.endpoint, learner_id="a") as opt:
        train(model, opt, 3)
        saved = copy.deepcopy({key: value for key, value in opt.state_dict().items() if entry or key != "diloco"})
        train(model, opt, 21, 3)
    model = model_of()
    inner = InState(model.parameters(), eager=not entry)
    with wrap(inner, model, halving.endpoint, learner_id="a") as opt:
        opt.load_state_dict(saved)
        opt.step()  # without gradients
        assert_equal(values(model), opt.learner.anchor_state_dict())
        assert_masters_round_to(model, inner)


@pytest.mark.parametrize("reachable", [True, False])
def test_a_checkpoint_restores_synchronised_masters_to_the_bit(halving, nobody, reachable):
    model = model_of()
    inner, copies = over_copies(model)
    with wrap(inner, model, halving.endpoint, learner_id="a") as opt:
        train_copies(model, copies, opt, 5)
    saved, again = copy.deepcopy(opt.state_dict()), copy.deepcopy(model)
    inner, new = over_copies(again)
    with wrap(inner, again, halving.endpoint if reachable else nobody, learner_id="a") as opt:
        opt.load_state_dict(saved)
        assert_equal((new, values(again)), (copies, values(model)))


@every_kind
def test_recovery_brings_the_donors_moments_and_not_its_masters(make, caplog):
    def moments(inner, model):
        if isinstance(inner, Nested):
            return [inner.base.state[inner.master(p)]["exp_avg"] for p in model.parameters()]
        return [inner.state[p]["speed"] for p in model.parameters()]

    with diloco.Syncer(**QUICK, shutdown_s=0.1) as live:
        model, joiner = model_of(0), model_of(1)
        with wrap(make(model.parameters()), model, live.endpoint, learner_id="a") as donor:
            while donor.stats()["contributions_merged"] < 4:
                train(model, donor, 1)
            diloco.ctl(live.endpoint, "pause")
            train(model, donor, 10)  # the donor is now ahead of the global weights
            model.zero_grad()
            with wrap(make(joiner.parameters()), joiner, live.endpoint, learner_id="b") as opt:
                assert meanwhile(opt.recover, donor.step).source == "donor"
                opt.step()
                assert_equal(moments(opt.inner, joiner), moments(donor.inner, model))
                assert_equal(values(joiner), opt.learner.anchor_state_dict())
                assert_masters_round_to(joiner, opt.inner)
    assert "starts fresh" not in caplog.text


@every_kind
def test_training_goes_on_after_a_nan(halving, make, caplog):
    model = model_of()
    with wrap(make(model.parameters()), model, halving.endpoint) as opt:
        train(model, opt, 4)
        backward(model, 0, float("nan"))
        opt.step()
        train(model, opt, 9)
        assert caplog.text.count("the inner optimizer's state is reset") == 1
        assert_masters_round_to(model, opt.inner)
        assert (model[0].weight - model_of()[0].weight).abs().max() < 0.2


def test_the_checks_read_from_the_device_at_few_steps(halving, monkeypatch):
    model, reading, flat = model_of(), set(), Sample.flat
    with wrap(InState(model.parameters()), model, halving.endpoint) as opt:
        monkeypatch.setattr(Sample, "flat", lambda sample: reading.add(opt.stats()["steps"]) or flat(sample))
        train(model, opt, 256)
    assert 0 < len([step for step in reading if 16 < step < 256]) <= 8
