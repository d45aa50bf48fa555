"""Master weights that are synchronised in place of the model's parameters, which then only receive their values."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.optim import Optimizer

from diloco._base.errors import counted, name_list
from diloco._model.dtensor import is_sharded, local
from diloco._model.nested_optimizers import tensors_of
from diloco._model.parameters import Named, Parameter, cleanly_named, describe_tensor, has_plain_storage, named_tensors
from diloco._model.values.samples import window

# The master of each parameter (the key is the tensor or its name), or a function of the parameter that gives it.
Masters: TypeAlias = Mapping[Any, Tensor] | Callable[[Tensor], Tensor | None] | None


def paired(model: Named, masters: Masters, optimizer: Optimizer | None = None) -> dict[Tensor, Tensor]:
    """Returns the masters by parameter, from a mapping, or else from the copies that `optimizer` was made over."""
    pairs = named_tensors(model)
    if isinstance(masters, Mapping):
        return _given(pairs, masters)
    if masters is not None and not callable(masters):
        raise TypeError(
            "masters: expected a mapping from parameters or their names to master weights, or a function that gives "
            f"the master of a parameter, got {type(masters).__name__}"
        )
    return _copies_in(optimizer, pairs) if optimizer is not None else {}


def _given(pairs: list[tuple[str, Tensor]], masters: Mapping[Any, Tensor]) -> dict[Tensor, Tensor]:
    by_name = dict(cleanly_named(pairs) + pairs)
    names = {tensor: name for name, tensor in reversed(by_name.items())}
    found: dict[Tensor, Tensor] = {}
    for key, master in masters.items():
        tensor = key if isinstance(key, Tensor) else by_name.get(key)
        if tensor is None or tensor not in names:
            got = f"a tensor that is not in it ({describe_tensor(key)})" if isinstance(key, Tensor) else repr(key)
            raise ValueError(f"masters: expected parameters of the model or their names as keys, got {got}")
        if not _is_laid_out_like(master, tensor):
            got = describe_tensor(master) if isinstance(master, Tensor) else type(master).__name__
            raise ValueError(
                f"masters: expected a floating-point tensor with the shape and sharding of '{names[tensor]}' "
                f"({describe_tensor(tensor)}), got {got}"
            )
        if found.setdefault(tensor, master) is not master:
            raise ValueError(f"masters: expected one master for the tied parameter '{names[tensor]}', got two")
    return {tensor: master for tensor, master in found.items() if master is not tensor}


def _is_laid_out_like(master: Any, tensor: Tensor) -> bool:
    if not (isinstance(master, Tensor) and master.is_floating_point() and is_sharded(master) == is_sharded(tensor)):
        return False
    return master.shape == tensor.shape and local(master).shape == local(tensor).shape


@torch.no_grad()
def _copies_in(optimizer: Optimizer, pairs: list[tuple[str, Tensor]]) -> dict[Tensor, Tensor]:
    """Pairs the optimizer's float32 tensors with the model's 16-bit parameters by value. Equal ones, like biases of
    zeros, are paired by position if they are in one group and that group is in the model's order. Otherwise, nothing is
    paired."""
    in_model, in_optimizer = dict.fromkeys(tensor for _, tensor in pairs), set(tensors_of(optimizer))
    if in_optimizer <= in_model.keys():
        return {}
    free = [one for one in in_model if one not in in_optimizer and one.requires_grad and one.element_size() == 2]
    found: dict[Tensor, Tensor] = {}
    for group in optimizer.param_groups:
        positions, ties = [], set()
        for copy in (tensor for tensor in group["params"] if tensor not in in_model):
            equal = [at for at, tensor in enumerate(free) if tensor not in found and _rounds_to(copy, tensor)]
            if not equal:
                return {}
            found[free[equal[0]]] = copy
            positions.append(equal[0])
            ties.update(equal[1:])
        if ties and (positions != sorted(positions) or not ties <= set(positions)):
            return {}
    return found


def _rounds_to(copy: Tensor, tensor: Tensor) -> bool:
    if copy.dtype != torch.float32 or not _is_laid_out_like(copy, tensor):
        return False
    copy, tensor = local(copy), local(tensor)
    if not (has_plain_storage(copy) and has_plain_storage(tensor)):
        return False
    quick = torch.equal(window(copy, tensor).to(tensor), window(tensor, tensor))
    return quick and torch.equal(copy.to(tensor), tensor)


@torch.no_grad()
def check_agreement(parameters: list[Parameter], when: str) -> None:
    """Raises ValueError if a parameter of the model is further from its master than any rounding explains."""
    apart = []
    for parameter in parameters:
        if parameter.working is not None and has_plain_storage(values := local(parameter.working)):
            master, kind = window(parameter.real, parameter.real).float().cpu(), torch.finfo(values.dtype)
            distance = (window(values, parameter.real).float().cpu() - master).abs()
            if (distance > 2 * kind.eps * master.abs() + kind.tiny).any():
                apart.append(parameter.name)
    if apart:
        differ = counted(len(apart), "parameter differs from its", "parameters differ from their")
        raise ValueError(
            f"masters: {differ} master weights {when} ({name_list(apart)}). "
            "Expected each to be its master, rounded; pass the tensors that the optimizer updates, and make them "
            "after the model is loaded"
        )


def check_gradients(parameters: list[Parameter], optimizer: Optimizer) -> None:
    """Raises ValueError if the optimizer was made over copies that get no gradients, so that it trains nothing."""
    ours = set(tensors_of(optimizer))
    pairs = [(p.tensor, p.working) for p in parameters if p.working is not None and p.tensor in ours]
    if any(working.grad is not None for _, working in pairs) and all(master.grad is None for master, _ in pairs):
        raise ValueError(
            "the optimizer was made over copies of the model's parameters, and only the model has gradients. Expected "
            "them to be copied to the master weights before step(). If these are not meant as master weights, make "
            "the optimizer from model.parameters() after the model is converted"
        )
