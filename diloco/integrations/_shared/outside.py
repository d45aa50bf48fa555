"""Parameters that a script's optimizer trains and its model lacks, such as the classifier of a loss."""

from __future__ import annotations

import copy

from torch import nn
from torch.optim import Optimizer

from diloco._loop.toolkit import OUTSIDE, hints_of, tensors_of


def with_outside_parameters(model: nn.Module, optimizer: Optimizer) -> nn.Module:
    """Returns a view of the model that has these too, numbered in the optimizer's order, or else the model itself."""
    trained, inside = dict.fromkeys(tensors_of(optimizer)), set(model.parameters())
    outside = [one for one in trained if one not in inside]
    may_be_masters = any(one.requires_grad and one.element_size() == 2 for one in inside - trained.keys())
    if not outside or may_be_masters or inside.isdisjoint(trained):
        return model
    holder = nn.Module()
    vars(holder)["_parameters"] = {str(at): one for at, one in enumerate(outside)}  # They may be plain tensors.
    view = object.__new__(type(model))  # It shares the model's hooks and all of its parts.
    vars(view).update(vars(model), _modules=copy.copy(model._modules) | {OUTSIDE: holder})
    hints_of(view).original = model
    return view
