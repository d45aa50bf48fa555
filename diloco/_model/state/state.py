"""What a learner has beside its weights, read and written by the names of its parameters."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, Protocol

import torch
from torch import Tensor
from torch.optim import Optimizer

from diloco._base.errors import Warn, log_warning, name_list
from diloco._model.combined_optimizer import inner_optimizers
from diloco._model.dist.parallelism import part_of
from diloco._model.dtensor import is_sharded, like, local
from diloco._model.nested_optimizers import all_optimizers, is_torchs, local_optimizers, tensors_of
from diloco._model.optim.inner_checkpoint import load_keeping_precision
from diloco._model.parameters import Parameter, has_plain_storage
from diloco._model.span import Span
from diloco._model.state.placing import strided_like
from diloco._model.state.schedules import SCHEDULED, has_stepped, plain, restore
from diloco._model.state.serialise import Wrapped, tensors_in
from diloco._model.values.copies import MasterCopies

Moments = dict[str, dict[str, Any]]  # optimizer.state by parameter name; keys like "base/step" are of a nested one
RESETS = "#resets"  # the key, beside donated moments, of how often the donor's state had been reset

_DECIDE_MOMENTS = ("amsgrad", "centered", "momentum")  # options with which an optimizer keeps other ones
_ELEMENTWISE = ("exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "square_avg", "sum")  # in torch.optim


class Stateful(Protocol):
    def state_dict(self) -> Any: ...
    def load_state_dict(self, state: Any, /) -> Any: ...


class FrameworkState(ABC):
    """An own object that an integration adds. It is alike on all ranks, and never makes a script fail."""

    has_ended = False  # Once the framework has finished its training, a later launch begins a new stage.
    belongs_to_weights = False  # whether such a stage gets it all the same
    is_recovered = _has_warned = False

    @abstractmethod
    def capture(self) -> Any: ...

    @abstractmethod
    def restore(self, saved: Any, /) -> None: ...

    def state_dict(self) -> Any:
        try:
            return None if self.has_ended else self.capture()
        except Exception as error:  # of the script's callbacks
            if not self._has_warned:
                self._has_warned = True
                log_warning("state-not-kept", "a part of the Trainer's state is not kept for a restart: %s", error)
            return None

    def load_state_dict(self, state: Any, /) -> None:
        if state is not None:
            self.restore(state)
            self.is_recovered = True


class Recovery(NamedTuple):
    """The result of `recover()`.

    Attributes:
        source: Where the state came from. What a launched learner kept at its last stop counts as a snapshot.
        step: The step at which the loop should continue. Fresh state has 0, unless a launched learner was killed.
        learners: The ids of the learners that supplied the state, in order.
    """

    source: Literal["snapshot", "donor", "fresh"]
    step: int
    learners: tuple[str, ...]


@dataclass
class State:
    """Reads and loads the optimizer's moments, the shared schedule and the script's own objects."""

    parameters: list[Parameter]
    copies: MasterCopies
    optimizer: Optimizer | None = None
    shared: Mapping[str, Stateful] = field(default_factory=dict)  # alike on all learners: schedulers
    own: Mapping[str, Stateful] = field(default_factory=dict)  # this process's alone: the position in its data
    waiting: Moments = field(default_factory=dict)  # for nested optimizers that are made at the first step
    foreign: frozenset[str] = frozenset()  # names of the parameters of other pipeline stages
    step_offset: int | None = None  # the script's step minus the steps that the run counts for this learner's id
    resumed_at: int = 0  # the step of a framework's checkpoint that the optimizer has loaded
    counts_all_learners: bool = False  # whether that is the run's step, which tells nothing of this learner's
    loaded_at: int = 0  # the step of the `state_dict()` that the script has loaded
    donors_will_step: bool = False  # It is certain that no other learner waits for this one before its first step.
    economises: bool = False  # on the copies that it makes while it trains
    given: dict[str, Any] = field(default_factory=dict)  # schedule() as the script made it, unless it loaded another

    def hold(self, shared: Mapping[str, Stateful], own: Mapping[str, Stateful]) -> None:
        self.shared, self.own, self.given = dict(shared), dict(own), {}
        if not (self.resumed_at or (self.optimizer and has_stepped(self.optimizer))):
            self.given = plain(self.schedule())

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return self.optimizer.param_groups if self.optimizer else []

    def _kind(self, ones: list[Optimizer]) -> str:
        kinds = [
            " ".join([type(one).__name__, *(option for option in _DECIDE_MOMENTS if one.defaults.get(option))])
            for one in ones
        ]
        return " + ".join(kinds) or "no optimizer"

    def moments(self) -> Moments:
        """Returns the optimizer's state by parameter name, without copying it."""
        found: Moments = {}
        for prefix, one, names in self._holders():
            for tensor, name in names.items():
                for key, value in one.state.get(tensor, {}).items():
                    found.setdefault(name, {})[f"{prefix}{key}"] = value
        return found

    def _names(self) -> dict[Tensor, str]:
        return {tensor: p.name for p in self.parameters for tensor in (p.tensor, p.in_model, *self.copies.of(p))}

    def _holders(self) -> Iterator[tuple[str, Optimizer, dict[Tensor, str]]]:
        """Yields each optimizer that has its own state, with its prefix and the names of its tensors."""
        names, seen = self._names(), set()
        for prefix, one in reversed(all_optimizers(self.optimizer)):  # a wrapper may expose the state of its inner one
            if id(one.state) not in seen:
                seen.add(id(one.state))
                own = set(tensors_of(one))
                shared = any(one.state is outer.state for outer in local_optimizers(self.optimizer))
                yield "" if shared else prefix, one, {t: name for t, name in names.items() if t in own}

    def is_known(self) -> bool:
        """Returns whether all state is where torch.optim keeps it."""
        return all(is_torchs(one) for one in inner_optimizers(self.optimizer))

    def fitted(self, moments: Moments) -> Moments:
        """Cuts this rank's part out of whole tensors, and leaves out the parameters that it lacks."""
        return {
            p.name: {key: _held(value, p) for key, value in moments[p.name].items()}
            for p in self.parameters
            if p.name in moments
        }

    def check(self, moments: Moments) -> None:
        """Raises ValueError for whole tensors that a step must not be made with."""
        shapes = {p.name: p.tensor.shape for p in self.parameters}
        known = all(is_torchs(one) for one in local_optimizers(self.optimizer))
        for name, values in moments.items():
            for key, value in values.items():
                if isinstance(value, Wrapped):
                    value.rebuilt()  # raises if this process does not have its class
                if known and key in _ELEMENTWISE and value is not None and value.shape != shapes.get(name, value.shape):
                    raise ValueError(f"its {key} of '{name}' has shape {[*value.shape]}, expected {[*shapes[name]]}")
                if not all(torch.isfinite(one).all() for one in tensors_in(value) if one.element_size() > 1):
                    raise ValueError(f"its {key} of '{name}' is not finite")

    def load_moments(self, moments: Moments) -> None:
        """Loads them through load_state_dict(), which knows the device and dtype that each should have."""
        if self.optimizer is None or not moments:
            return
        prefixes = set()
        for prefix, one, names in list(self._holders()):
            ours = {tensor: own for tensor, name in names.items() if (own := _under(prefix, moments.get(name, {})))}
            prefixes |= {prefix} if names or not prefix else set()
            if ours:
                self._load_into(one, ours)
        left = {name: {k: v for k, v in own.items() if _prefix(k) not in prefixes} for name, own in moments.items()}
        self.waiting = {name: own for name, own in left.items() if own}

    def _load_into(self, optimizer: Optimizer, states: dict[Tensor, dict[str, Any]]) -> None:
        saved = optimizer.state_dict()
        numbers = [number for group in saved["param_groups"] for number in group["params"]]
        for tensor, number in zip(tensors_of(optimizer), numbers, strict=True):
            if tensor in states:
                saved["state"][number] = states[tensor]
        load_keeping_precision(optimizer, saved, self.parameters, same_model=True)

    def load_waiting(self, warn: Warn) -> None:
        """Loads the state of nested optimizers. Call it after a step, by which they have been made."""
        self.load_moments(self.waiting)
        if self.waiting:
            places = sorted({_prefix(key).rstrip("/") for own in self.waiting.values() for key in own})
            warn(
                "state-not-restored",
                f"the recovered state of {name_list(self.waiting)} is not used: it belongs to a nested optimizer "
                f"({name_list(places)}) that this learner's optimizer does not have, so that state starts fresh",
            )
        self.waiting = {}

    def shortfall(self, moments: Moments) -> str:
        """Returns a warning if these moments of a trained learner may be incomplete, else ""."""
        # An optimizer may stack the moments of several parameters of one shape, and store them under one of them.
        stacked = {one.shape[1:] for one in tensors_in(moments) if one.dim() > 2}
        missing = [p.name for p in self.parameters if p.name not in moments and p.tensor.shape not in stacked]
        if not missing or self.is_known() or (not moments and self._is_stateless()):
            return ""
        return (
            f"no optimizer state came for {len(missing)} of {len(self.parameters)} parameters ({name_list(missing)}), "
            f"so theirs starts fresh. Either they have none, or {self.outline()['optimizer']} keeps it outside `state`"
        )

    def _is_stateless(self) -> bool:
        return all(
            type(one) is torch.optim.SGD and not one.defaults["momentum"] for one in local_optimizers(self.optimizer)
        )

    def schedule(self) -> dict[str, Any]:
        """Returns the shared state. Inside a step, that is the state with which to make this step."""
        return {
            "shared": states_of(self.shared),
            "groups": [{key: group[key] for key in SCHEDULED if key in group} for group in self._groups],
            "counters": self._counters(),
            "given": self.given,
            "step_offset": self.step_offset,
        }

    def _counters(self) -> dict[str, dict[str, Any]]:
        """Returns what optimizers outside torch.optim keep in their groups, such as step counts, by group label."""
        found, names = {}, self._names()
        for one in inner_optimizers(self.optimizer):
            for group in [] if is_torchs(local_optimizers(one)[0]) else one.param_groups:
                found[_label(group, names)] = {
                    key: value
                    for key, value in group.items()
                    if type(value) in (int, float) and key not in SCHEDULED and value != one.defaults.get(key)
                }
        return found

    def outline(self) -> dict[str, Any]:
        """Returns what must be alike in two learners for the state of one to fit the other."""
        names = self._names()
        return {
            "optimizer": self._kind(local_optimizers(self.optimizer)),
            "masters": list(self.copies.places),
            "pipeline": bool(self.foreign),
            "shared": {name: type(holder).__name__ for name, holder in self.shared.items()},
            "groups": [_label(group, names) for group in self._groups],
        }

    def check_outline(self, theirs: dict[str, Any]) -> None:
        """Raises ValueError for the first difference that matters to this learner."""
        ours = self.outline()
        if self.optimizer and theirs["optimizer"] not in (
            ours["optimizer"],
            self._kind(inner_optimizers(self.optimizer)),
        ):
            raise ValueError(f"it trains with {theirs['optimizer']}, this learner with {ours['optimizer']}")
        for name, kind in ours["shared"].items():
            if (other := theirs["shared"].get(name, "nothing")) != kind:
                raise ValueError(f"it shares {other} as '{name}', this learner {kind}")
        if self.shared and self.optimizer and not self._groups_fit(theirs, ours):
            raise ValueError(f"its parameter groups are those of {theirs['groups']}, this learner's {ours['groups']}")

    def _groups_fit(self, theirs: dict[str, Any], ours: dict[str, Any]) -> bool:
        """Compares the groups. A pipeline stage has only some names, and those that both have must be in one group."""
        if not (ours["pipeline"] or theirs.get("pipeline")):
            return bool(theirs["groups"] == ours["groups"])
        names, groups = self._names(), self._groups
        place = {names.get(tensor): number for number, group in enumerate(groups) for tensor in group["params"]}
        return len(groups) == len(theirs["groups"]) and all(
            place.get(name, number) == number for number, name in enumerate(theirs["groups"])
        )

    def alike_in_all_stages(self) -> list[Any]:
        """Returns what recovery takes from the first stage of a pipeline for all of them."""
        groups = self._groups if self.shared else []
        options = [{key: str(group[key]) for key in SCHEDULED if key in group} for group in groups]
        return [self.outline()["optimizer"], options]

    def load_schedule(self, schedule: dict[str, Any]) -> None:
        """Loads the shared state. A learner that shares nothing keeps its own learning rates."""
        counters, names = schedule.get("counters", {}), self._names()
        for group in self._groups:
            theirs = counters.get(label := _label(group, names), {})
            first = schedule.get("given", {}).get("counters", {}).get(label, {})
            group.update({k: v for k, v in theirs.items() if type(v) in (int, float) and v != first.get(k)})
        if self.shared:
            restore(self.shared, self._groups, schedule, is_fresh=bool(self.given))


def states_of(holders: Mapping[str, Stateful]) -> dict[str, Any]:
    return {name: holder.state_dict() for name, holder in holders.items()}


def has_nan(moments: Moments, *, or_infinity: bool = False, on_host: bool = False) -> bool:
    """With `on_host` it only copies from a device, and starts no kernel there."""
    tensors = (local(one) for one in tensors_in(moments) if has_plain_storage(local(one)) and one.element_size() > 1)
    copies = (one.cpu() if on_host else one for one in tensors)
    suspects = (one for one in copies if not one.sum().isfinite())  # A sum is much faster than a mask.
    return any(one.isnan().any() or (or_infinity and one.isinf().any()) for one in suspects)


def _label(group: dict[str, Any], names: dict[Tensor, str]) -> str:
    return min((names.get(tensor, "") for tensor in group["params"]), default="")


def _prefix(key: str) -> str:
    return key[: key.rfind("/") + 1]


def _under(prefix: str, values: dict[str, Any]) -> dict[str, Any]:
    return {key.removeprefix(prefix): value for key, value in values.items() if _prefix(key) == prefix}


def _held(value: Any, parameter: Parameter) -> Any:
    if isinstance(value, Wrapped):
        return value.rebuilt()
    if not isinstance(value, Tensor):
        return value
    if isinstance(parameter.tensor, Span):  # a scalar's moments cannot be told from its counters
        is_moment = value.dim() > 0 and value.shape == parameter.tensor.shape
        return parameter.tensor.state_from(value) if is_moment else value.clone()
    if is_sharded(parameter.tensor) and value.shape == parameter.tensor.shape:
        return like(strided_like(part_of(value, parameter), local(parameter.tensor)), parameter.tensor)
    return strided_like(value, parameter.tensor)
