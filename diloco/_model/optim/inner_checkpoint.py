"""The inner optimizer's part of a checkpoint: paired with the parameters by name, in full precision, as plain data."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from diloco._base.errors import name_list
from diloco._model.dtensor import local
from diloco._model.nested_optimizers import is_torchs, local_optimizers, tensors_of
from diloco._model.parameters import Parameter, has_plain_storage


def without_numpy(state_dict: dict[str, Any]) -> dict[str, Any]:
    """Replaces numpy's numbers, which torch.load(weights_only=True) refuses, by Python's."""
    return {key: _plain(value, arrays=key == "param_groups") for key, value in state_dict.items()}


def _plain(value: Any, *, arrays: bool) -> Any:
    """Converts numpy's values.

    Arrays of hyperparameters become lists. Those in the state stay, because the optimizer computes with them.
    """
    if isinstance(value, np.generic) or (isinstance(value, np.ndarray) and (arrays or value.ndim == 0)):
        return value.tolist()
    if type(value) is dict:
        return {key: _plain(one, arrays=arrays) for key, one in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_plain(one, arrays=arrays) for one in value)
    return value


def names_in_order(optimizer: Optimizer, names: Mapping[int, str]) -> list[list[str]]:
    """Returns the names of each group's parameters, with "" for those that are not synchronised."""
    return [[names.get(id(tensor), "") for tensor in group["params"]] for group in optimizer.param_groups]


def in_our_order(
    state_dict: dict[str, Any],
    own: dict[str, Any],
    optimizer: Optimizer,
    names: Mapping[int, str],
) -> dict[str, Any]:
    """Moves each saved state to its parameter's present position, by which torch pairs them.

    `own` is the checkpoint's "diloco" entry. Raises ValueError if a parameter has another group or an unknown place.
    """
    ours, theirs = names_in_order(optimizer, names), own.get("names")
    if theirs is None:
        saved = [name for name in own.get("weights", ()) if name in set(names.values())]
        if saved and saved != list(names.values()):
            raise ValueError(
                "expected the model's parameters in the order in which this state was saved, because the optimizer's "
                "state has no names and is paired by position. Load it into the model as it was, and save it again"
            )
        return state_dict
    if theirs == ours or [len(group) for group in theirs] != [len(group) for group in ours]:
        return state_dict  # torch itself refuses groups of other sizes
    state: dict[Any, Any] = {}
    groups = []
    for now, then, group in zip(ours, theirs, state_dict["param_groups"], strict=True):
        if moved := sorted(set(now) - set(then) - {""}):
            raise ValueError(
                f"{name_list(moved)} were in another parameter group when this state was saved. Expected the same "
                "groups, because their learning rates and other options are loaded too; make the optimizer as before"
            )
        positions = {name: at for at, name in enumerate(then) if name in now and name}
        unnamed = iter(at for at, name in enumerate(then) if name not in positions)
        order = [positions[name] if name else next(unnamed) for name in now]
        numbers = group["params"]
        state |= {
            n: state_dict["state"][numbers[at]]
            for n, at in zip(numbers, order, strict=True)
            if numbers[at] in state_dict["state"]
        }
        groups.append(
            group | ({"param_names": [group["param_names"][at] for at in order]} if "param_names" in group else {})
        )
    numbered = {number for group in groups for number in group["params"]}
    others = {key: value for key, value in state_dict["state"].items() if key not in numbered}
    return state_dict | {"state": others | state, "param_groups": groups}


@torch.no_grad()
def load_keeping_precision(
    optimizer: Optimizer, state_dict: dict[str, Any], parameters: list[Parameter], *, same_model: bool
) -> None:
    """Loads an optimizer's state, which torch alone would round to the parameters' dtypes and put into new tensors.

    The float32 state of 16-bit parameters gets its digits back, and stays in the tensors that it was in, to which the
    optimizer may have other references. Synchronised masters keep their values. `same_model`: the state was saved for
    parameters of the same dtypes, so its dtypes are right even where the optimizer has no state yet.
    """
    synchronised = {parameter.tensor for parameter in parameters}
    before = {
        t: dict(state)
        for one in local_optimizers(optimizer)
        for t, state in one.state.items()
        if isinstance(state, dict)
    }
    has_own_dtypes = same_model and not all(map(is_torchs, local_optimizers(optimizer)))
    saved = dict(state_dict.get("state", {}))
    # ZeroRedundancyOptimizer deletes the other ranks' state from the dictionary that it is given.
    optimizer.load_state_dict(state_dict | {"state": dict(saved)} if "state" in state_dict else state_dict)
    numbers = [number for group in state_dict.get("param_groups", ()) for number in group["params"]]
    loaded = {tensor: state for one in local_optimizers(optimizer) for tensor, state in one.state.items()}
    for tensor, number in zip(tensors_of(optimizer), numbers, strict=False):
        state = loaded.get(tensor, {})
        for key, value in (saved.get(number) or {}).items():
            old, new = before.get(tensor, {}).get(key), state.get(key)
            if not (isinstance(value, Tensor) and isinstance(new, Tensor)):
                continue
            if isinstance(old, Tensor) and old in synchronised:
                state[key] = old
            elif value.is_floating_point() and value.element_size() > tensor.element_size():
                if isinstance(old, Tensor) and (old.dtype, old.shape) == (value.dtype, value.shape):
                    state[key] = old.copy_(value)
                elif same_model and new.dtype != value.dtype:
                    state[key] = value.to(new.device, copy=True)
            elif has_own_dtypes and value.dtype != new.dtype == tensor.dtype and has_plain_storage(local(value)):
                state[key] = value.to(new.device, copy=True)  # such as 16-bit moments, or counts
