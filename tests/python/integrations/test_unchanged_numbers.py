"""What a script draws, adds up, anneals and keeps beside its model is what it would be without diloco."""

import copy
import random
import runpy
from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn

from diloco._base.around import undo_with
from diloco._loop.seeds import Seeds
from diloco._model.state.serialise import as_bytes, pack, unpack
from diloco.integrations._shared.averages import Averages
from diloco.integrations._shared.outside import with_outside_parameters
from diloco.integrations._shared.run_step import RunStep
from diloco.integrations._unchanged.loop.source import training_loops
from diloco.integrations._unchanged.loop.sums import EpochSums


def draws(learner, rank, seed=None):
    """Returns what a script draws from each of its generators, before training and in it."""
    with ExitStack() as hooks:
        undo_with(hooks)
        seeds, dataset = Seeds(), SimpleNamespace(rng=random.Random(0) if seed else np.random.default_rng())
        generators = (random, np.random, np.random.default_rng(seed and seed()), dataset.rng)
        before = [torch.rand(()).item(), *(one.random() for one in generators)]
        seeds.set_apart(learner, rank, dataset, generators)
        return before, [torch.rand(()).item(), *(one.random() for one in generators)]


@pytest.mark.parametrize("other", [("b", 0), ("a", 1)])
def test_learners_and_ranks_draw_alike_only_until_they_train(other):
    (before, then), (others_before, others_then) = draws("a", 0), draws(*other)
    assert before == others_before and not set(then) & set(others_then)


def test_ranks_that_the_script_has_seeded_alike_stay_alike():
    def seed():
        torch.manual_seed(42), random.seed(42), np.random.seed(42)
        return 42

    assert draws("a", 0, seed) == draws("a", 1, seed) and not {*draws("a", 0, seed)[1]} & {*draws("b", 0, seed)[1]}


LOADER = """
class Loader:
    dataset = range(40)
    def __len__(self):
        return 10
    def __iter__(self):
        sums = make(loops := find())
        yield from (3.0, 3.0)
        sums.scale(loops[0], 2)
"""
EPOCH = "for e in range(2):| t = n = 0; ls = []; d = {'a': 0}| for b in loader:|  a.backward(b)|  n += 1|  {}| x = {}"
FUNCTION = "def f():| t = 0| for b in loader:|  a.backward(b)|  t += b| return {}|for e in range(2):| x = {}"


def epoch(step, result):
    return EPOCH.replace("{}", step, 1).replace("{}", result)


def result_of(folder, text):
    """Runs a script whose learner gets two of an epoch's ten batches, each with a loss of 3."""
    (file := folder / "loop.py").write_text(text.replace("|", "\n"))
    plumbing = {"__name__": "accelerate", "find": training_loops, "make": lambda loops: EpochSums(loops, [10, 40])}
    exec(LOADER, plumbing)
    return runpy.run_path(str(file), {"loader": plumbing["Loader"](), "a": mock.Mock(), "torch": torch})["x"]


@pytest.mark.parametrize(
    "text",
    [
        epoch("t += b", "t / len(loader)"),
        epoch("t += b", "t / n"),
        epoch("t = t + torch.tensor(b)", "t.item() / len(loader)"),
        epoch("t += b / len(loader)", "t"),
        epoch("t += 4 * int(b)", "t / len(loader.dataset)"),
        epoch("t += b", "0| size = len(loader)| s = float(t)| s /= size| x = s"),
        epoch("t += b", "t / n| t = 30| print(t / len(loader))"),
        epoch("for k in d: d[k] += b", "[v / len(loader) for v in d.values()][0]"),
        epoch("ls.append(b)", "sum(ls) / len(ls)"),
        "s = 0|" + epoch("s += 7.5", "s / len(loader)"),
        FUNCTION.format("t / len(loader)", "f()"),
    ],
)
def test_a_mean_over_an_epoch_is_true(tmp_path, text):
    assert result_of(tmp_path, text) == pytest.approx(3)


@pytest.mark.parametrize(
    "text",
    [
        epoch("ls.append(b)", "sum(ls) / len(loader)"),
        epoch("t += b", "t / len(loader), t / n"),
        FUNCTION.format("t", "f()| print(x / len(loader))"),
    ],
)
def test_a_mean_that_cannot_be_made_true_is_refused_with_its_line(tmp_path, text):
    with pytest.raises(ValueError, match=r"/ len\(loader\)` in line \d+"):
        result_of(tmp_path, text)


def test_a_method_that_anneals_sees_the_runs_step_and_one_that_counts_sees_its_own():
    class Module:
        global_step = 25

        @property
        def beta(self):
            return min(1, self.global_step / 200), self.is_due()

        def is_due(self):
            return self.global_step > 0 and self.global_step % 25 == 0

        def training_step(self):
            step = self.global_step
            self.global_step += 1
            return divmod(step, 1)

        def on_save(self):
            return f"checkpoint-{self.global_step}"

    module = Module()
    RunStep([module]).follow(lambda: 99, lambda: module.global_step, lambda step: setattr(module, "global_step", step))
    assert (module.beta, module.training_step(), module.on_save()) == ((0.495, True), (99, 0), "checkpoint-26")


def test_a_method_that_needs_both_steps_is_refused_with_its_line():
    class Module:
        def training_step(self):
            if self.global_step % 10 == 0:
                self.beta = self.global_step / 200

    with pytest.raises(ValueError, match=r"training_step\(\) needs the run's step in `self.beta = .* / 200`"):
        RunStep([Module()])


class Shadow:
    def __init__(self, model):
        self.values, self.updates = {name: one.detach().clone() for name, one in model.named_parameters()}, 0

    def update(self):
        self.values, self.updates = {name: one + 1 for name, one in self.values.items()}, self.updates + 1


def test_only_the_tensors_that_change_beside_the_model_are_kept_with_their_counters():
    def incarnation(saved, steps):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
        objects = {"model": model, "teacher": copy.deepcopy(model), "ema": copy.deepcopy(model)}
        objects |= {"shadow": Shadow(model), "view": model.state_dict(), "options": SimpleNamespace(steps=0)}
        averages = Averages(lambda: objects, model, torch.optim.SGD(model.parameters()))
        averages.load_state_dict(saved)
        averages.begin()
        for _ in range(steps):
            for one in (*model.parameters(), *model.buffers(), *objects["ema"][0].parameters()):
                one.data += 1
            objects["shadow"].update()
            objects["options"].steps += 1
        return unpack(as_bytes(pack(averages.state_dict())))

    whole = incarnation(None, 3)
    assert {path.partition(".")[0] for path in whole} == {"ema", "shadow"} and len(whole) == 2 + 4 + 1
    torch.testing.assert_close(incarnation(incarnation(None, 2), 1), whole)


def test_master_weights_and_another_models_parameters_are_not_taken_for_those_of_a_loss():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).bfloat16())
    masters = [*model[0].parameters(), *copy.deepcopy(model[1]).float().parameters()]
    for parameters in (model.parameters(), masters, nn.Linear(2, 2).parameters()):
        assert with_outside_parameters(model, torch.optim.SGD(parameters)) is model
