"""What a learner has beside its weights, read and written by the names of its parameters."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, Protocol

import torch
from torch import Tensor
from torch.optim import Optimizer

from diloco._saved import part_of
from diloco._several import inner_ones
from diloco._sharded import is_sharded, like
from diloco.parameters import Parameter
from diloco.recovery.parcel import tensors_in

Moments = dict[str, dict[str, Any]]  # optimizer.state, by the parameter's name

_DECIDE_MOMENTS = ("amsgrad", "centered", "momentum")  # options with which an optimizer keeps other ones
_SCHEDULED = ("lr", "initial_lr", "momentum", "betas", "weight_decay")  # what schedulers write into param_groups
_ELEMENTWISE = ("exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "square_avg", "sum")  # in torch.optim


class Stateful(Protocol):
    def state_dict(self) -> Any: ...
    def load_state_dict(self, state: Any, /) -> Any: ...


class Recovery(NamedTuple):
    """What recover() did."""

    source: Literal["snapshot", "donor", "fresh"]
    step: int  # inner steps that the state stands for: where the loop goes on; 0 if fresh
    learners: tuple[str, ...]  # whose state it is, in the order in which they gave it


@dataclass
class State:
    parameters: list[Parameter]
    optimizer: Optimizer | None = None
    shared: Mapping[str, Stateful] = field(default_factory=dict)  # alike on all learners: schedulers
    own: Mapping[str, Stateful] = field(default_factory=dict)  # this process's alone: the position in its data

    def _kind(self) -> str:
        kinds = [
            " ".join([type(one).__name__, *(option for option in _DECIDE_MOMENTS if one.defaults.get(option))])
            for one in (inner_ones(self.optimizer) if self.optimizer else [])
        ]
        return " + ".join(kinds) or "no optimizer"

    def moments(self) -> Moments:
        """Not copied."""
        states = [one.state for one in (inner_ones(self.optimizer) if self.optimizer else [])]
        return {p.name: state[p.tensor] for p in self.parameters for state in states if state.get(p.tensor)}

    def fitted(self, moments: Moments) -> Moments:
        """Of whole tensors what this rank holds, without the parameters that it does not have."""
        return {
            p.name: {key: _held(value, p) for key, value in moments[p.name].items()}
            for p in self.parameters
            if p.name in moments
        }

    def check(self, moments: Moments) -> None:
        """ValueError for whole tensors that a step must not be made with."""
        shapes = {p.name: p.tensor.shape for p in self.parameters}
        known = type(self.optimizer).__module__.startswith("torch.optim")
        for name, values in moments.items():
            for key, value in values.items():
                if known and key in _ELEMENTWISE and value is not None and value.shape != shapes[name]:
                    raise ValueError(f"its {key} of '{name}' has shape {[*value.shape]}, expected {[*shapes[name]]}")
                if not all(torch.isfinite(one).all() for one in tensors_in(value) if one.element_size() > 1):
                    raise ValueError(f"its {key} of '{name}' is not finite")

    def load_moments(self, moments: Moments) -> None:
        """Through load_state_dict(), which knows on which device and in which dtype the optimizer wants each."""
        if self.optimizer is None or not moments:
            return
        names = {id(p.tensor): p.name for p in self.parameters}
        saved = self.optimizer.state_dict()
        for group, numbered in zip(self.optimizer.param_groups, saved["param_groups"], strict=True):
            for tensor, number in zip(group["params"], numbered["params"], strict=True):
                if (name := names.get(id(tensor))) in moments:
                    saved["state"][number] = moments[name]
        self.optimizer.load_state_dict(saved)

    def schedule(self) -> dict[str, Any]:
        """Read inside a step, before the schedulers have followed it: the state with which to make that step."""
        groups = self.optimizer.param_groups if self.optimizer else []
        return {
            "shared": states_of(self.shared),
            "groups": [{key: group[key] for key in _SCHEDULED if key in group} for group in groups],
        }

    def outline(self) -> dict[str, Any]:
        """What must be alike in two learners for the state of one to fit the other."""
        names = {id(p.tensor): p.name for p in self.parameters}
        groups = self.optimizer.param_groups if self.optimizer else []
        return {
            "optimizer": self._kind(),
            "shared": {name: type(holder).__name__ for name, holder in self.shared.items()},
            "groups": [min((names.get(id(tensor), "") for tensor in group["params"]), default="") for group in groups],
        }

    def check_outline(self, theirs: dict[str, Any]) -> None:
        """ValueError naming the first difference that matters to this learner."""
        ours = self.outline()
        if self.optimizer and theirs["optimizer"] != ours["optimizer"]:
            raise ValueError(f"it trains with {theirs['optimizer']}, this learner with {ours['optimizer']}")
        for name, kind in ours["shared"].items():
            if (other := theirs["shared"].get(name, "nothing")) != kind:
                raise ValueError(f"it shares {other} as '{name}', this learner {kind}")
        if self.shared and self.optimizer and theirs["groups"] != ours["groups"]:
            raise ValueError(f"its parameter groups are those of {theirs['groups']}, this learner's {ours['groups']}")

    def load_schedule(self, schedule: dict[str, Any]) -> None:
        """Who shares nothing keeps its own learning rates."""
        for name, holder in self.shared.items():
            holder.load_state_dict(schedule["shared"][name])
        if not self.shared or self.optimizer is None:
            return
        for group, theirs in zip(self.optimizer.param_groups, schedule["groups"], strict=True):
            for key in theirs.keys() & _SCHEDULED:
                if isinstance(group.get(key), Tensor):
                    group[key].fill_(float(theirs[key]))
                else:
                    group[key] = theirs[key]


def states_of(holders: Mapping[str, Stateful]) -> dict[str, Any]:
    return {name: holder.state_dict() for name, holder in holders.items()}


def _held(value: Any, parameter: Parameter) -> Any:
    if not isinstance(value, Tensor):
        return value
    if is_sharded(parameter.tensor) and value.shape == parameter.tensor.shape:
        return like(part_of(value, parameter).clone(), parameter.tensor)
    return value.clone()  # of a parcel, or of a mapped file
