"""What the wrapper must know about the insides of torch optimizers."""

from __future__ import annotations

import inspect
import math
import traceback
from collections.abc import Callable, Collection, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from diloco._base.errors import name_list
from diloco._model.dtensor import is_sharded, local
from diloco._model.island import Island
from diloco._model.nested_optimizers import all_optimizers, is_torchs, local_optimizers
from diloco._model.parameters import Parameter, has_plain_storage

_NOT_ZERO_AT_FIRST = {"step_size", "mu_product", "eta"}  # in the state of Rprop, NAdam and ASGD


def is_initialising_call(groups: list[dict[str, Any]], island: Island | None) -> bool:
    """Returns whether a step only creates optimizer state, with all learning rates and gradients at zero.

    torch.distributed.checkpoint makes such a call by itself, whenever an optimizer has no state yet. A warm-up that
    starts from learning rate 0 is a real step: its gradients are not zero. Those of one shard or pipeline stage may be,
    and all ranks must still give the same answer.
    """
    for group in groups:  # no generator: this runs at every step
        if group.get("lr", 1.0) != 0.0:
            return False
    callers = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    if "torch.distributed.checkpoint.state_dict" in callers:
        return True
    if island is not None and island.model.stages > 1:
        return False  # The other stages have optimizers of their own, and may not come here to be asked.
    tensors = [p for group in groups for p in group["params"]]
    zeros = not any(_has_nonzero(local(p.grad)) for p in tensors if p.grad is not None)
    return all(island.gather(zeros)) if island is not None and any(map(is_sharded, tensors)) else zeros


def has_skipped(optimizer: Any) -> bool:
    """Returns whether a prepared optimizer of accelerate has left its step out, as it does while it accumulates."""
    return not optimizer.gradient_state.sync_gradients or bool(optimizer.step_was_skipped)


def _has_nonzero(grad: Tensor) -> bool:
    values = grad.coalesce().values() if grad.is_sparse else grad
    return bool(torch.count_nonzero(values))


class InnerReset:
    """Resets the state that an optimizer, and those nested in it, keep for parameters whose update was rejected."""

    def __init__(self, optimizer: Optimizer, copies_of: Callable[[Parameter], Iterable[Tensor]]) -> None:
        self._optimizer, self._copies_of = optimizer, copies_of
        # An optimizer that makes its state in the constructor does not make it again.
        self._eager = [
            one
            for _, one in all_optimizers(optimizer)
            if one.state and not is_torchs(one) and all(_is_fresh(state) for state in one.state.values())
        ]

    def apply(self, parameters: list[Parameter]) -> str:
        """Returns what was achieved, as the end of a sentence."""
        masters = {master for p in parameters for master in (p.tensor, *self._copies_of(p))}
        tensors = masters | {parameter.in_model for parameter in parameters}
        ones = [one for _, one in all_optimizers(self._optimizer)]
        found = any(one.state for one in ones) or all(is_torchs(one) for one in local_optimizers(self._optimizer))
        for one in ones:
            reset_inner_state(one, tensors, masters, in_place=any(one is eager for eager in self._eager))
        names, kind = name_list(parameter.name for parameter in parameters), type(self._optimizer).__name__
        if left := [key for one in ones for key in _not_finite(one)]:
            why = f"{kind} keeps values that are not finite outside the parameters' state ({name_list(left)})"
        elif not found:
            why = f"{kind} has nothing in `state`"
        else:
            return f"the inner optimizer's state is reset for {names}"
        return (
            f"the inner optimizer's state could not be reset for {names}: {why}. If the next contributions are refused "
            "too, restart this learner from a checkpoint"
        )


@torch.no_grad()
def reset_inner_state(
    optimizer: Optimizer,
    parameters: Iterable[Tensor],
    masters: Collection[Tensor] = frozenset(),
    in_place: bool = False,
) -> None:
    """Drops the state of these parameters, so that the optimizer makes it anew: zero is not a valid value for every
    entry, such as a quantisation table or a second copy of the weights. Moments and counters are set to zero instead
    for torch's optimizers, next to `masters`, which are left alone, and with `in_place`."""
    for parameter in parameters:
        state = optimizer.state.get(parameter)
        if not state:
            continue
        kept = {key for key, value in state.items() if isinstance(value, Tensor) and value in masters}
        plain = all(value is None or isinstance(value, Tensor | int | float) for value in state.values())
        if not (kept or in_place or (is_torchs(optimizer) and plain and not state.keys() & _NOT_ZERO_AT_FIRST)):
            del optimizer.state[parameter]
            continue
        for key in state.keys() - kept:
            if isinstance(value := state[key], Tensor):
                value.zero_()
            elif isinstance(value, int | float) and not isinstance(value, bool):
                state[key] = type(value)(0)


def _is_fresh(state: Any) -> bool:
    """Returns whether no step has touched this state: its counters are zero and each of its tensors is constant."""
    if not isinstance(state, dict):
        return False
    for value in state.values():
        if isinstance(value, Tensor) and value.numel() > 1:
            own = local(value)
            if not has_plain_storage(own) or (own.numel() > 0 and not own.eq(own.flatten()[0]).all()):
                return False
        elif isinstance(value, Tensor | int) and not isinstance(value, bool) and value != 0:
            return False
    return True


def _not_finite(optimizer: Optimizer) -> list[str]:
    """Names the attributes and group entries that hold NaN, as an adaptive step size does after a NaN gradient."""
    holders = [vars(optimizer), *optimizer.param_groups]
    return sorted({str(key) for holder in holders for key, value in holder.items() if _is_nan(value)})


def _is_nan(value: Any) -> bool:
    if isinstance(value, Tensor):
        return value.numel() == 1 and bool(value.isnan())
    return isinstance(value, float) and math.isnan(value)
