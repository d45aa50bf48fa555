"""global_weights(), the model after close(finish=True), and values that were swapped in between two steps."""

from __future__ import annotations

import copy
import signal

import pytest
import torch
from odd_optimizers import HALVING, Averaging, Hidden, InState, backward, train, values, wrap
from ranks import on_all, wrap_all
from recovering import assert_equal
from toys import small_model

import diloco

# Nothing is merged before the learner finishes, and then the global weights are the ones that it delivers.
AT_THE_END = {
    "preset": "none",
    "sync_every": 1000,
    "num_fragments": 1,
    "wire_dtype": "f32",
    "outer_optimizer": "sgd",
    "outer_lr": 1,
}
# After an even number of steps all work is merged, and the local weights differ by what the wire has rounded away.
ROUNDING = HALVING | {"wire_dtype": "bf16"}


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1)


@pytest.fixture
def start(cleanup):
    def start(make=sgd, steps=3, dtype=torch.float32, mapped=False, settings=HALVING):
        live = cleanup.enter_context(diloco.Syncer(**settings | {"shutdown_s": 0.1}))
        model = small_model().to(dtype)
        inner = make(model.parameters())
        masters = {p: inner.master(p) for p in model.parameters()} if mapped else None
        opt = cleanup.enter_context(wrap(inner, model, live.endpoint, learner_id="a", masters=masters))
        train(model, opt, steps)
        return live, model, opt

    return start


def assert_close(left, right):
    torch.testing.assert_close(left, right, rtol=0, atol=1e-6)


FORMS = {
    "plain": {},
    "found masters": {"make": InState, "dtype": torch.bfloat16},
    "given masters": {"make": Hidden, "dtype": torch.bfloat16, "mapped": True},
    "modes": {"make": Averaging},
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_the_block_sees_the_global_weights_and_changes_nothing_in_the_training(start, form):
    (_, model, opt), (_, twin, undisturbed) = start(**form), start(**form)
    dtype = form.get("dtype", torch.float32)
    expected = {name: tensor.to(dtype) for name, tensor in opt.learner.anchor_state_dict().items()}
    assert not torch.equal(expected["0.weight"], model[0].weight)
    with pytest.raises(KeyError), opt.global_weights():
        with opt.learner.global_weights():
            assert_equal(values(model), expected)
        assert_equal(values(model), expected)
        getattr(opt, "eval", lambda: None)()
        raise KeyError
    train(model, opt, 4)
    train(twin, undisturbed, 4)
    assert_equal(values(model), values(twin))


def test_a_graph_from_before_the_block_is_still_valid_after_it(start):
    _, model, opt = start()
    losses = [model(torch.ones(6)).sum() for _ in range(2)]
    expected = torch.autograd.grad(losses[0], model[0].weight)
    with opt.global_weights():
        pass
    assert_equal(torch.autograd.grad(losses[1], model[0].weight), expected)


def test_steps_and_loads_inside_the_block_are_refused_and_a_saved_state_has_the_local_weights(start):
    _, model, opt = start()
    before = values(model)
    with opt.global_weights():
        saved = opt.state_dict()
        for call in (opt.step, opt.learner.step, lambda: opt.load_state_dict(saved)):
            with pytest.raises(RuntimeError, match=r"inside global_weights\(\)"):
                call()
        assert_equal(values(model), opt.learner.anchor_state_dict())
    assert_equal((values(model), saved["diloco"]["weights"], opt.stats()["steps"]), (before, before, 3))


def test_the_block_warns_before_any_global_weights_have_come(nobody, caplog):
    with diloco.Learner(small_model(), nobody) as learner, learner.global_weights():
        assert "none have been received yet" in caplog.text and "[no-global-weights]" in caplog.text


def test_the_block_works_without_a_syncer():
    models = [small_model(), small_model()]
    optimizers = wrap_all(models, sync_every=2, num_fragments=1, overlap_steps=0)
    on_all(2, lambda rank: train(models[rank], optimizers[rank], 3, first=10 * rank))
    with optimizers[0].global_weights(), optimizers[1].global_weights():
        assert_equal(values(models[0]), values(models[1]))
    assert not torch.equal(models[0][0].weight, models[1][0].weight)
    on_all(2, lambda rank: optimizers[rank].close())


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_after_finishing_the_model_and_its_masters_are_the_global_weights(start, form):
    _, model, opt = start(**form, steps=4, settings=ROUNDING)
    anchors = opt.learner.anchor_state_dict()
    assert not torch.equal(anchors["0.weight"].float(), getattr(opt, "master", lambda p: p)(model[0].weight))
    opt.close(20.0, finish=True)
    for name, parameter in model.named_parameters():
        assert torch.equal(parameter, anchors[name].to(parameter.dtype))
        if hasattr(opt, "master"):
            assert torch.equal(opt.master(parameter), anchors[name].float())


def test_unmerged_work_stays_in_the_model(start):
    live, model, opt = start(settings=AT_THE_END)
    diloco.ctl(live.endpoint, "pause")
    before = values(model)
    opt.close(0.2, finish=True)
    assert_equal(values(model), before)


def test_a_learner_that_never_had_global_weights_keeps_its_own(nobody):
    model = small_model()
    learner = diloco.Learner(model, nobody)
    model[0].bias.data.fill_(1.0)
    learner.step(0)
    learner.close(0.1, finish=True)
    assert model[0].bias.eq(1).all()


@pytest.mark.parametrize("moment", ["inside the block", "in eval mode", "after eval mode", "after a swap and back"])
def test_finishing_delivers_the_trained_weights(start, moment):
    live, model, opt = start(Averaging, settings=AT_THE_END)
    trained = values(model)
    if moment == "inside the block":
        with opt.global_weights():
            opt.close(20.0, finish=True)
            assert_equal(values(model), opt.learner.anchor_state_dict())
    if "eval mode" in moment:
        opt.eval()
    if moment == "after eval mode":
        opt.train()
    if moment == "after a swap and back":
        model.load_state_dict(small_model(1).state_dict())
        model.load_state_dict(trained)
    opt.close(20.0, finish=True)
    assert_close((live.weights(), values(model)), (trained, trained))


SWAPS = {
    "copy": lambda model: model.load_state_dict(small_model(1).state_dict()),
    "data of one tensor": lambda model: model[2].bias.data.mul_(1.001),
    "new memory": lambda model: setattr(model[0].weight, "data", torch.zeros(8, 6)),
}


@pytest.mark.parametrize("swap", SWAPS.values(), ids=SWAPS)
def test_swapped_values_are_neither_saved_nor_delivered(start, swap, caplog):
    live, model, opt = start(settings=AT_THE_END)
    swap(model)
    swapped = values(model)
    for saved in (opt.state_dict()["diloco"], opt.outer_state().state_dict()):
        assert_equal((saved["weights"], saved["window"]), (values(small_model()), []))
    opt.close(20.0, finish=True)
    assert_equal((live.weights(), values(model)), (values(small_model()), swapped))
    subject = "4 parameters do" if swap is SWAPS["copy"] else "1 parameter does"
    assert caplog.text.count(f"{subject} not have the values of the last step") == 3
    assert "[weights-swapped]" in caplog.text


def test_weights_that_the_loop_edits_after_every_step_are_trained_weights(start):
    live, model, opt = start(steps=0, settings=AT_THE_END)
    for step in range(4):
        backward(model, step)
        opt.step()
        model[0].weight.data.clamp_(-0.1, 0.1)
    trained = values(model)
    opt.close(20.0, finish=True)
    assert_close(live.weights(), trained)


def test_a_state_saved_in_eval_mode_resumes_with_the_trained_weights(start):
    live, model, opt = start(Averaging)
    trained = values(model)
    opt.eval()
    averaged = values(model)
    opt.close()
    saved = copy.deepcopy(opt.state_dict())
    assert_equal(values(model), averaged)
    with wrap(Averaging(model.parameters()), model, live.endpoint, learner_id="a") as opt:
        opt.load_state_dict(saved)
        opt.train()
        assert_close(values(model), trained)


@pytest.mark.parametrize(("moment", "steps"), [("block", 3), ("swapped", 0), ("swapped, then a step", 4)])
def test_sigterm_delivers_only_trained_weights(ranks, cleanup, moment, steps):
    with diloco.Syncer(**AT_THE_END, shutdown_s=0.1) as live:
        job = ranks("sigterm_between_steps", 1, syncer=live.endpoint, moment=moment)
        cleanup.callback(job.end)
        assert job.wait("exited")["status"] == -signal.SIGTERM
        expected = small_model()
        train(expected, sgd(expected.parameters()), steps)
        assert_close(live.weights(), values(expected))


@pytest.mark.parametrize(("how", "last"), [("ddp", ""), ("fsdp", ""), ("fsdp", "swaps"), ("fsdp", "dies")])
def test_the_ranks_of_an_island_decide_alike(ranks, cleanup, how, last):
    with diloco.Syncer(**ROUNDING) as live:
        job = ranks("shows_and_finishes", 2, how=how, syncer=live.endpoint, last=last)
        cleanup.callback(job.end)
        for report in [job.wait("done")] if last == "dies" else job.finish():
            assert (report["shown"], report["restored"], report["is_global"]) == (True, True, not last)
            if not last:
                assert report["sums"] == {name: tensor.sum().item() for name, tensor in live.weights().items()}
