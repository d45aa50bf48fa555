"""The tensors of a model that no learner sends, and that must therefore be alike everywhere and stay as they are."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from diloco._base.errors import Advised, name_list, refused
from diloco._model.download import HostCopy
from diloco._model.parameters import Parameter, describe_tensor, storage_key
from diloco._model.values.digests import digests
from diloco._model.values.forms import DTYPES, unpack_mask
from diloco._model.values.samples import window

HELD_BYTES = 256 << 10  # The run holds a model's frozen tensors if they are no larger, in every copy of its manifest.
_COPY = "copy"  # It stands for the digest of a tensor that begins as a copy of a trained one, as a teacher does.
_CHANGE = 0.05  # of a tensor's norm. Merging an adapter into 16-bit weights and taking it out again leaves less.
_all: weakref.WeakSet[Frozen] = weakref.WeakSet()


class Frozen:
    """Makes a learner's frozen tensors agree with the run's, and refuses a script that trains some of them.

    Args:
        tensors: The frozen tensors.
        left_out: The parameters that require a gradient and are not synchronised. They are only watched.
        synchronised: The learner's list of parameters, which may grow.
    """

    def __init__(self, tensors: list[Parameter], left_out: list[Parameter], synchronised: list[Parameter]) -> None:
        self._tensors, self._left_out, self._synchronised = tensors, left_out, synchronised
        self._own: dict[str, str] = {}
        self._watched: list[Parameter] = []
        self._first: list[Tensor] = []
        self._pending: HostCopy | None = None
        self._suspects: set[str] = set()
        self.has_met_run = False
        _all.add(self)

    def describe(self, gather: Callable[[Any], list[Any]] = lambda own: [own]) -> dict[str, str]:
        """Returns their entries in the run's fixed tensors. With an island's `gather`, all its ranks call this."""
        is_small = sum(one.tensor.numel() * one.tensor.element_size() for one in self._tensors) <= HELD_BYTES
        held = [one for one in self._tensors if is_small and _can_be_held(one.tensor)]
        forms = {describe_tensor(one.tensor) for one in self._tensors}
        alike = [
            Parameter(one.name, one.in_model) for one in self._synchronised if describe_tensor(one.in_model) in forms
        ]
        trained = set(digests(alike, [], gather).values())
        found = digests(self._tensors, [], gather, held)
        self._own = {name: _COPY if _digest(text) in trained else text for name, text in found.items()}
        return dict(self._own)

    def are_held(self) -> bool:
        """Returns whether the run's weights have the values of all constant ones, and not only their digests."""
        return all(" " in self._own[name] for name in self.constant())

    def constant(self) -> set[str]:
        """Returns the names of those that are alike in all learners. One that begins as a copy may change in each."""
        return {name for name, text in self._own.items() if text != _COPY}

    def refuse_other(self, theirs: Mapping[str, str], *, may_write: bool = True) -> list[str]:
        """Raises ValueError for a tensor that differs and whose values cannot be taken. Returns those that can."""
        pairs = ((name, own, theirs.get(name, own)) for name, own in self._own.items())
        names = [name for name, own, other in pairs if _COPY not in (own, other) and _digest(own) != _digest(other)]
        if unfit := [name for name in names if not (may_write and " " in self._own[name] and " " in theirs[name])]:
            raise refused("refused-frozen", _other_values(unfit))
        return names

    def meet_run(self, of_run: Mapping[str, str], *, may_write: bool = True) -> list[str]:
        """Takes the values that the run holds, and returns the names of those that were different."""
        names = self.refuse_other(of_run, may_write=may_write)
        for one in self._tensors:
            if one.name in names:
                values, _ = unpack_mask(of_run[one.name].partition(" ")[2])
                if values.shape != one.tensor.shape:
                    raise refused("refused-frozen", _other_values([one.name]))
                one.tensor.data.copy_(values)
        self._watched = [one for one in self._tensors if _COPY not in (self._own[one.name], of_run.get(one.name))]
        self._watched += self._left_out
        self._first, self.has_met_run = self._sample().get(), True
        return names

    def look(self) -> None:
        """Raises ValueError if this look and the last one have found that the script changes a tensor.

        A single look may come just before a parameter is added to the synchronised ones. To avoid a wait for a device,
        it judges the sample that the last look has taken there.
        """
        earlier, self._pending = self._pending, self._sample()
        if not (sample := earlier if self._pending.queued else self._pending):
            return
        samples = zip(self._watched, self._first, sample.get(), strict=True)
        moved = [
            one for one, old, new in samples if old.shape == new.shape and (new - old).norm() > _CHANGE * old.norm()
        ]
        taken = {storage_key(one.in_model) for frozen in _all for one in frozen._synchronised} if moved else set()
        changed = {one.name for one in moved if storage_key(one.tensor) not in taken}
        if lasting := sorted(changed & self._suspects):
            raise refused("refused-parameters", _trained_alone(lasting))
        self._suspects = changed

    def _sample(self) -> HostCopy:
        return HostCopy([window(one.real, one.real).to(torch.float32, copy=True) for one in self._watched])


def _digest(text: str) -> str:
    return text.partition(" ")[0]


def _can_be_held(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, nn.Parameter) and tensor.dtype in DTYPES.values() and tensor.numel() > 0


def _other_values(names: list[str]) -> str:
    return (
        f"expected the frozen tensors of the run, got other values in {name_list(names)}. Load the same base model "
        "everywhere, and set a seed before you build a model whose frozen tensors are random"
    )


def _trained_alone(names: list[str]) -> str:
    return Advised(
        f"the script changes {name_list(names)}, which the run's optimizer does not train, so the model would lack "
        "those changes. Give all parameters to that optimizer, and register what is updated by hand as a buffer",
        ". DiLoCoOptimizer takes a list of optimizers, and local_buffers names tensors that should stay local",
    )
