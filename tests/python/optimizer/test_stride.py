"""The stride that a learner reports for its optimizer, against how far that optimizer moves."""

import pytest
import torch
from torch import nn, optim

from diloco._model.optim.traits import Traits


@pytest.mark.parametrize("kind", [optim.AdamW, optim.Adamax, optim.Adagrad, optim.Muon])
@pytest.mark.parametrize("wrapped", [True, False])
def test_it_is_the_length_of_a_step_at_full_speed(kind, wrapped):
    torch.manual_seed(0)
    weight = nn.Parameter(torch.zeros(16, 64))
    optimizer = kind([weight], lr=0.5)
    traits = Traits([weight], optimizer if wrapped else None)
    optimizer.param_groups[0]["lr"] = 0.01
    weight.grad = 1e3 * torch.randn(16, 64)
    optimizer.step()
    assert traits.stride() == pytest.approx(weight.square().mean().sqrt().item(), rel=0.3)


@pytest.mark.parametrize(("kind", "rate"), [(optim.SGD, 0.1), (optim.Adafactor, 0.01), (optim.Adam, float("nan"))])
def test_there_is_none_where_the_rate_does_not_bound_a_step(kind, rate):
    weights = [nn.Parameter(torch.zeros(4, 4))]
    optimizer = kind(weights)
    optimizer.param_groups[0]["lr"] = rate
    assert Traits(weights, optimizer).stride() == 0


def test_the_group_of_the_median_trained_weight_decides():
    weights = [nn.Parameter(torch.zeros(size), requires_grad=size < 100) for size in (4, 3, 4, 100)]
    groups = [{"params": [one], "lr": rate} for one, rate in zip(weights, (0.5, 0.01, 1e-4, 0.5), strict=True)]
    assert Traits(weights, optim.Adam(groups)).stride() == 0.01
