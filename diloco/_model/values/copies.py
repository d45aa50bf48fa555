"""Master weights that an optimizer keeps for the synchronised parameters: finds them and applies adoptions to them.

The parameters are what is synchronised here. A master keeps the part of its value that its parameter cannot represent,
and that part is sent once it has grown enough to change the parameter. masters.py has the masters that are
synchronised themselves.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from diloco._model.dtensor import local
from diloco._model.nested_optimizers import all_optimizers, tensors_of
from diloco._model.parameters import Parameter, describe_tensor, has_plain_storage
from diloco._model.values.samples import Sample, window

Place = Callable[[Tensor], Any]  # gives what an optimizer keeps in one place for a parameter, or None

_GIVEN = "masters="
_FIRST_STEPS = 4  # each of them is followed by a search; later only the steps whose number is a power of two


class MasterCopies:
    """Finds and updates an optimizer's master weights.

    A place holds masters if everything in it rounds to its parameter.
    """

    def __init__(self, parameters: list[Parameter]) -> None:
        self._parameters = parameters
        self.optimizer: Optimizer | None = None
        self.given: Place | None = None
        self.places: dict[str, Place] = {}  # those that hold masters, by a name that is the same on all learners
        self._expected: set[str] = set()
        self._undecided = False

    def expect(self, names: Iterable[str]) -> None:
        """Notes the places that held masters when the state that is being loaded was saved."""
        self._expected.update(names)

    def search_between_steps(self, samples: list[Sample]) -> None:
        """Adds the places that hold copies of the weights as they were at one of the `samples`, in any precision."""
        candidates = self._candidates()
        references = [sample.by_parameter() for sample in samples if candidates]
        for name, place in candidates.items():
            known = name in self.places or name in self._expected
            trusted = (known or _is_called_master(name)) and any(self._held(place, wider=True))
            if trusted or any(_is_telling(self._matching(place, values, wider=False)) for values in references):
                self.places[name] = place

    def due(self, step: int) -> bool:
        return step <= _FIRST_STEPS or step & (step - 1) == 0 or self._undecided

    def search_after_step(self, sample: Sample) -> None:
        """Keeps the places that still match after a step, which a copy of the initial weights does not."""
        self._expected.clear()
        if self.given is None and all(parameter.real.element_size() > 2 for parameter in self._parameters):
            self.places = {}
            return
        candidates = self._candidates()
        if self.given is None and not any(any(self._held(place, wider=True)) for place in candidates.values()):
            self.places, self._undecided = {}, False
            return  # without waiting for the sample, which a device may still be taking
        values = sample.by_parameter()
        if not all(one.isfinite().all() for one in values.values()):
            return  # after a NaN every moment equals its parameter
        self.places, self._undecided = {}, False
        for name, place in candidates.items():
            windows = self._matching(place, values, wider=name != _GIVEN)
            finer = any(not torch.equal(own.float(), values[index]) for index, own in (windows or {}).items())
            if name == _GIVEN:
                self._check_given(place, matches=windows is not None)
                self.places[name] = place
            elif windows and (finer or _is_telling(windows) or _is_called_master(name)):
                self.places[name] = place
                self._undecided |= not finer and not _is_called_master(name)

    def of(self, parameter: Parameter) -> list[Tensor]:
        """Returns the masters of a parameter, as the optimizer holds them."""
        found = (place(parameter.tensor) for place in self.places.values())
        return list({id(master): master for master in found if _fits(master, parameter)}.values())

    @torch.no_grad()
    def follow(self, parameters: Iterable[Parameter], *, exactly: bool = False) -> None:
        """Moves the masters to their parameters' values. Unless `exactly`, they keep their extra digits."""
        for parameter in parameters:
            values = parameter.real
            for master in self.of(parameter):
                own = _shaped(master, parameter)
                if exactly or own.element_size() <= values.element_size():
                    own.copy_(values)
                    continue
                new = values.to(own.device)
                own.sub_(own.to(new.dtype)).add_(new)
                # The extra digits are dropped where they are not finite or would round to another value.
                torch.where(own.to(new.dtype) == new, own, new, out=own)

    def _held(self, place: Place, *, wider: bool) -> Iterator[tuple[int, Tensor]]:
        for index, parameter in enumerate(self._parameters):
            master = place(parameter.tensor)
            if _fits(master, parameter) and (not wider or master.element_size() > parameter.real.element_size()):
                yield index, _shaped(master, parameter)

    def _matching(self, place: Place, values: dict[int, Tensor], *, wider: bool) -> dict[int, Tensor] | None:
        """Returns the windows of what is in a place, or None if one of them does not round to `values`."""
        windows = {}
        for index, master in self._held(place, wider=wider):
            like = self._parameters[index].real
            windows[index] = own = window(master, like).cpu()
            if index in values and not torch.equal(own.to(like.dtype).float(), values[index]):
                return None
        return windows

    def _check_given(self, place: Place, *, matches: bool) -> None:
        for parameter in self._parameters:
            master = place(parameter.tensor)
            if master is not None and master is not parameter.tensor and not _fits(master, parameter):
                got = describe_tensor(master) if isinstance(master, Tensor) else type(master).__name__
                raise ValueError(
                    f"masters: expected None or a floating-point tensor of shape {tuple(parameter.tensor.shape)} for "
                    f"'{parameter.name}', got {got}"
                )
        if not matches:
            raise ValueError(
                "masters: expected every parameter to be its master rounded to the nearest value after a step, but "
                "they differ. Check the function, or pass a mapping from parameters to masters, which allows any "
                "rounding"
            )

    def _candidates(self) -> dict[str, Place]:
        places: dict[str, list[Place]] = {}
        for prefix, one in all_optimizers(self.optimizer):
            for name, place in _places_of(one):
                places.setdefault(prefix + name, []).append(place)
        for parameter in self._parameters:
            for name, value in vars(parameter.tensor).items():
                if isinstance(value, Tensor):
                    places[f"parameter.{name}"] = [partial(_attribute, name)]
        found: dict[str, Place] = {name: partial(_first, each) for name, each in places.items()}
        return found if self.given is None else found | {_GIVEN: self.given}


def _places_of(optimizer: Optimizer) -> Iterator[tuple[str, Place]]:
    """Yields the entries of the state, attributes and group entries that have one tensor for each parameter."""
    for key in {key: None for state in optimizer.state.values() if isinstance(state, dict) for key in state}:
        yield f"state.{key}", partial(_entry, optimizer, key)
    holders = [
        (vars(optimizer), tensors_of(optimizer)),
        *((group, group["params"]) for group in optimizer.param_groups),
    ]
    for holder, tensors in holders:
        for name, value in holder.items():
            if name in ("state", "param_groups", "params", "defaults"):
                continue
            if isinstance(value, dict) and any(isinstance(key, Tensor) for key in value):
                yield str(name), value.get
            elif paired := _in_order(_flattened(value), tensors):
                yield str(name), paired.get


def _flattened(value: Any) -> list[Tensor | None]:
    if isinstance(value, Optimizer):
        return list(tensors_of(value))
    if isinstance(value, Mapping):
        return _flattened(value["params"] if "params" in value else list(value.values()))
    if isinstance(value, list | tuple):
        return [tensor for member in value for tensor in _flattened(member)]
    return [value] if value is None or isinstance(value, Tensor) else []


def _in_order(held: list[Tensor | None], tensors: list[Tensor]) -> dict[Tensor, Tensor | None]:
    trainable = [tensor for tensor in tensors if tensor.requires_grad]
    for owners in (tensors, trainable, [tensor for tensor in trainable if tensor.element_size() == 2]):
        if len(owners) == len(held):
            return dict(zip(owners, held, strict=True))
    return {}


def _entry(optimizer: Optimizer, key: Any, tensor: Tensor) -> Any:
    state = optimizer.state.get(tensor)
    return state.get(key) if isinstance(state, dict) else None


def _attribute(name: str, tensor: Tensor) -> Any:
    return vars(tensor).get(name)


def _first(places: list[Place], tensor: Tensor) -> Any:
    return next((found for place in places if (found := place(tensor)) is not None), None)


def _fits(master: Any, parameter: Parameter) -> bool:
    if not (isinstance(master, Tensor) and master.is_floating_point() and has_plain_storage(local(master))):
        return False
    own, real = local(master), parameter.real
    shaped = own.shape == real.shape or (own.dim() == 1 and own.numel() == real.numel() and own.is_contiguous())
    return shaped and own.data_ptr() != real.data_ptr()


def _shaped(master: Tensor, parameter: Parameter) -> Tensor:
    return local(master).detach().view(parameter.real.shape)


def _is_called_master(name: str) -> bool:
    return "master" in name.lower() and "grad" not in name.lower()


def _is_telling(windows: dict[int, Tensor] | None) -> bool:
    """Returns whether the values vary. Constant values prove nothing: a bias of zeros also equals its fresh moments."""
    return any(len(values.unique()) > 1 for values in (windows or {}).values())  # type: ignore[no-untyped-call]
