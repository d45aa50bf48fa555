"""The digest by which the syncer finds learners that train on the same batches."""

import pickle
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from diloco._learner.parts.first_inputs import FirstInputs


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(4, 4), nn.Linear(4, 1)

    def forward(self, inputs, more=None):
        return self.second(self.first(inputs))


def digest(seed, caller):
    """Every model has other weights."""
    model, generator = Model(), torch.Generator().manual_seed(seed)
    inputs, call, found = FirstInputs(model), caller(model), 0
    for _ in range(9):
        call(torch.randn(3, 4, generator=generator))
        with torch.no_grad():
            model(torch.randn(3, 4))
        found += inputs.active and inputs.after_step()
    assert not inputs.active and not any(module._forward_pre_hooks for module in model.modules())
    return found


@pytest.mark.parametrize(
    "caller",
    [lambda m: m, lambda m: m.forward, lambda m: lambda x: m(torch.ones(4), more={"a": [x.bfloat16().T, True]})],
    ids=["model", "parts", "nested"],
)
def test_it_depends_only_on_the_training_batches(caller):
    assert 0 != digest(1, caller) == digest(1, caller) != digest(2, caller)


@pytest.mark.parametrize(
    "caller",
    [lambda m: lambda x: m(torch.ones(4)), lambda m: lambda x: m(x, SimpleNamespace()), lambda m: len],
    ids=["constant", "opaque", "never called"],
)
def test_there_is_none_where_learners_may_differ_unseen(caller):
    assert digest(1, caller) == 0


def test_a_watched_model_can_be_pickled_and_its_copy_is_not_watched():
    def with_copy(model):
        return lambda inputs: (model(inputs), pickle.loads(pickle.dumps(model))(torch.randn(4)))

    assert digest(1, with_copy) == digest(1, lambda model: model)


def test_a_model_that_is_compiled_later_has_one_and_is_compiled_once():
    graphs = []

    def backend(graph, _):
        graphs.append(graph)
        return graph

    def caller(model):
        return torch.compile(model, backend=backend, fullgraph=True)

    assert 0 != digest(1, caller) == digest(1, caller) != digest(2, caller)
    assert len(graphs) == 1
