"""The values in a learner's parameters: keeps master weights in step with them, knows whether they are the trained
ones, and exchanges them for the global weights and back."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from diloco._base.errors import Advised, Warn, counted, name_list, refused
from diloco._model.dtensor import is_sharded, local, reshard
from diloco._model.host_memory import copy_to_host, room_for
from diloco._model.nested_optimizers import groups_with_modes, in_eval_mode, tensors_of, to_train_mode
from diloco._model.parameters import Named, Parameter, has_plain_storage
from diloco._model.values import masters as _masters
from diloco._model.values.buffers import Buffer, Buffers
from diloco._model.values.copies import MasterCopies
from diloco._model.values.samples import Sample, Sampler
from diloco._model.values.swapped import SwapGuard
from diloco._model.values.undone import UndoWatch, join_undone

Anchors = Callable[[Iterator[Tensor]], Iterator[tuple[Parameter, Tensor]]]  # It reads one parameter at a time.
BufferAnchors = Callable[[], Iterator[tuple[Buffer, Tensor]]]

_MOST_UNDONE, _UNDONE_WITHIN = 4, 4096  # So many findings within so many steps are no coincidence.
_PASS_MASTERS = (
    ". If the optimizer or the training loop writes its own copy of the weights into the model, pass that copy as "
    "masters= (docs/reference/optimizers.md)"
)


class Weights:
    """Guards the values in the parameters, and keeps their master weights in step.

    Make it before the learner joins. Its owner reports every write to the parameters: each step boundary with
    before_boundary() and after_boundary(), all others with rewritten().
    """

    def __init__(
        self,
        model: Named,
        parameters: list[Parameter],
        anchors: Anchors,
        buffers: Buffers,
        buffer_anchors: BufferAnchors,
        warn: Warn,
    ) -> None:
        self._buffers, self._buffer_anchors = buffers, buffer_anchors
        self._model, self._parameters, self._anchors, self._warn = model, parameters, anchors, warn
        self._mastered = [parameter for parameter in parameters if parameter.working is not None]
        _masters.check_agreement(self._mastered, "before the first step")
        self.copies = MasterCopies(parameters)
        self._sampler = Sampler(parameters)
        self._guard = SwapGuard(parameters, self._sampler)
        self._undo = UndoWatch()
        self._undone_at: list[int] = []  # the steps of the recent findings
        self._initial = self._earlier = self._latest = self._sampler.take()
        self._joined: Sample | None = None  # the values that the next step must start from
        self._refusal = ""
        self.replays = False
        self.was_trusted = False  # whether trust() has been called, as after a step of the inner optimizer alone
        self._steps = 0  # since the last rewritten()
        self._versions: list[int] = []
        self._aside: _Kept | None = None  # the local weights, while the model has the global ones
        self.shows_local = False  # With it, showing_global() only protects the local weights from what its block loads.
        self.borrowed = False  # the parameters have their trained values only until trained() ends
        self.wants_before_step = True
        self.after_global: Callable[[], None] = lambda: None  # It runs when the parameters have got the global weights.

    # ---- writes outside a step ----

    def attach(self, optimizer: Optimizer | None, masters: _masters.Masters = None) -> None:
        self.copies.optimizer = optimizer
        if callable(masters):
            self.copies.given = masters
        self.rewritten()

    def search(self) -> None:
        self.copies.search_between_steps([self._initial, self._sampler.take()])

    def rewritten(self, *, complete: bool = True) -> None:
        """Notes that the parameters or the optimizer's state were loaded.

        The parameters are right, and all copies follow them: at once, or before the next step if the load is not
        `complete` and the weights of the copies may still come.
        """
        self.search()
        if complete:
            self.propagate()
        self._joined = self._latest = self._sampler.take()
        self._steps, self._guard.trained = 0, None
        self.wants_before_step = True
        self._undo.forget()

    @contextmanager
    def replaying(self) -> Iterator[None]:
        """Marks the boundaries that count saved steps again. No optimizer step precedes them, so they prove nothing."""
        self.replays = True
        try:
            yield
        finally:
            self.replays = False
            self.rewritten()

    def loaded_by_user(self) -> None:
        """Notes a call of model.load_state_dict(), so that the optimizer is not blamed for the initial weights."""
        self._joined = None

    def take_global(self) -> None:
        """Replaces the local weights."""
        self._write_global()
        self.propagate(exactly=True)
        self.rewritten()

    def sample(self) -> Sample:
        for parameter in self._parameters:
            parameter.follow()
        return self._sampler.take()

    @property
    def has_read(self) -> bool:
        """Whether the last boundary was one of the few at which samples are read on the host."""
        return self._undo.evaluated

    @property
    def devices(self) -> list[torch.device]:
        """Where the parameters were when they were last looked at."""
        return self._sampler.devices

    def newest(self) -> Sample:
        """Returns the values that before_boundary() or after_boundary() saw last."""
        return self._guard.trained or self._latest

    def propagate(self, changed: list[Parameter] | None = None, *, exactly: bool = False) -> None:
        """Brings masters and the model up to date with the synchronised tensors."""
        if self.copies.places:
            self.copies.follow(self._parameters if changed is None else changed, exactly=exactly)
        for parameter in self._mastered:
            assert parameter.working is not None
            local(parameter.working).data.copy_(parameter.real.data)

    # ---- steps ----

    @property
    def are_aside(self) -> bool:
        """Whether the model has the global weights in place of this learner's."""
        return self._aside is not None

    def check_open(self, call: str) -> None:
        if self._aside is not None:
            raise RuntimeError(
                f"{call} was called inside global_weights(), where the model does not have this learner's weights. "
                "Expected only evaluation and saving there; call it after the block"
            )

    def before_step(self) -> None:
        """Checks the masters and the loop's edits. Call it before the inner step while `wants_before_step` is set."""
        self.check_open("step()")
        if self._steps == 0:
            self.search()  # masters may have been made or loaded since the learner joined
            self.copies.follow(self._parameters)
            if self._mastered and self.copies.optimizer is not None:
                _masters.check_gradients(self._mastered, self.copies.optimizer)
        else:
            self._guard.observe_gap()
        self.wants_before_step = self._steps == 0

    def trust(self) -> None:
        """Counts whatever the parameters hold until the next boundary as trained."""
        self._guard.trained, self.was_trusted = None, True

    def before_boundary(self) -> None:
        if self._aside is not None:
            self.check_open("step()")
        self._earlier, self._latest = self._guard.trained or self._latest, self._sampler.take()
        now = self._latest
        if self._joined is not None:
            self._check_first_step(self._joined, now)
        if self._refusal:
            raise RuntimeError(self._refusal)
        self._guard.trained = None  # until the boundary ends, every change is an adoption
        self._steps += 1
        if self._buffers.active:
            self._buffers.read()
        if self.copies.due(self._steps) and not self.replays:
            self._look_at_masters(now)
        if undone := self._undo.stepped(now):
            self._note_undone(undone)
        self.wants_before_step = self._guard.wants_gap(self._steps)
        if self.copies.places:
            self._versions = [parameter.real._version for parameter in self._parameters]

    def after_boundary(self, *, adopted: bool) -> None:
        now = self._latest
        if adopted:
            self._buffers.write()
            self.propagate(self._adopted_parameters() if self.copies.places else None)
            now = self._sampler.take()
            self._undo.adopted(self._earlier, self._latest, now)
        self._guard.trained = now

    def _adopted_parameters(self) -> list[Parameter]:
        """Returns the parameters that the boundary may have changed.

        Only an adoption into a 16-bit tensor on the CPU is sure to raise the tensor's version counter.
        """
        return [
            parameter
            for parameter, version in zip(self._parameters, self._versions, strict=True)
            if parameter.real._version != version or parameter.real.element_size() > 2 or not parameter.real.is_cpu
        ]

    def _look_at_masters(self, now: Sample) -> None:
        followed = set(self.copies.places)
        self.copies.search_after_step(now)
        others = sorted(followed - self.copies.places.keys())
        if others and self._steps == 1 and not torch.equal(self._initial.flat(), self._earlier.flat()):
            self._warn(
                "optimizer-copies",
                f"the optimizer's copies of the initial weights ({name_list(others)}) were set to the global weights "
                "when this learner joined, but they are not master weights and receive no later adoptions. If they "
                "must keep the initial values, set them again after wrapping the optimizer and making one step",
            )
        if self._mastered and self.copies.optimizer is not None:
            written = set(tensors_of(self.copies.optimizer))  # the loop writes the others, after the step
            _masters.check_agreement([p for p in self._mastered if p.working in written], "after a step")

    def _check_first_step(self, joined: Sample, now: Sample) -> None:
        self._joined = None
        if undone := join_undone(self._initial, joined, now):
            self._refusal = Advised(
                f"the first step has replaced the global weights with those that the model had before it joined "
                f"({self._names(undone)}), so nothing is sent",
                _PASS_MASTERS,
            )

    def _note_undone(self, found: list[int]) -> None:
        """Refuses an optimizer that keeps undoing adoptions. A loop may hold some weights at fixed values."""
        if not (undone := sorted(set(found) - self._guard.pinned())):
            return
        self._undone_at = [at for at in self._undone_at if 0 <= self._steps - at < _UNDONE_WITHIN] + [self._steps]
        self._undo.hurry()
        self._guard.hurry()  # The loop may just have begun to mask or clamp them.
        if len(self._undone_at) >= _MOST_UNDONE:
            text = f"the steps after adoptions keep putting the earlier values back ({self._names(undone)})"
            advised = Advised(f"{text}, so this learner does not train on the global weights", _PASS_MASTERS)
            self._refusal = advised
            raise refused("refused-parameters", advised)

    def _names(self, indices: list[int]) -> str:
        return name_list(self._parameters[index].name for index in indices)

    # ---- trained values and others ----

    def swapped(self) -> list[str]:
        """Names the parameters whose trained values the user has replaced, and that cannot be put back."""
        if self._refusal:
            return [parameter.name for parameter in self._parameters]
        if self._aside is not None or in_eval_mode(self.copies.optimizer):
            return []
        return self._guard.swapped(lossy=bool(groups_with_modes(self.copies.optimizer)))

    def are_edited(self) -> bool:
        """Returns whether the loop keeps changing weights between its steps."""
        return bool(self._guard.edits())

    def may_use(self, consequence: str) -> bool:
        """Returns whether the parameters have their trained values, and otherwise warns of the `consequence`."""
        if names := self.swapped():
            self._warn(
                "weights-swapped",
                f"{counted(len(names), 'parameter does', 'parameters do')} not have the values of the last step "
                f"({name_list(names)}), so {consequence}. Put the trained weights back first",
            )
        return not names

    @contextmanager
    def showing_global(self) -> Iterator[None]:
        if self._aside is not None:
            yield
            return
        try:
            self._set_aside()
            yield
        finally:
            self._take_back()

    @contextmanager
    def trained(self) -> Iterator[None]:
        """Suspends global_weights() and the optimizer's eval mode, so that the trained weights can be read."""
        aside = self._aside
        if aside is None and not in_eval_mode(self.copies.optimizer):
            yield
            return
        shown = self._keep()
        try:
            self._take_back()
            to_train_mode(self.copies.optimizer)
            self.borrowed = True
            yield
        finally:
            self.borrowed, self._aside = False, aside
            shown.put_back()

    @contextmanager
    def finishing(self) -> Iterator[None]:
        """Works like trained(), but what is written meanwhile becomes the local weights."""
        inside = self._aside is not None
        self._take_back()
        to_train_mode(self.copies.optimizer)
        try:
            yield
        finally:
            if inside:
                self._set_aside()

    def finished(self, *, take_global: bool) -> None:
        """Updates the masters after the last adoptions. With `take_global` the global weights become the local ones."""
        if take_global:
            self._write_global()
        self.propagate(exactly=take_global)
        self._guard.trained = self._sampler.take()

    def _keep(self) -> _Kept:
        for parameter in self._parameters:
            parameter.follow()
        return _Kept(self._parameters, self._buffers, groups_with_modes(self.copies.optimizer))

    def _set_aside(self) -> None:
        self._drop_caches()
        self._aside, self.wants_before_step = self._keep(), True
        if not self.shows_local:
            self._write_global()

    def _take_back(self) -> None:
        if self._aside is not None:
            self._aside.put_back()
            self._aside = None
            self._drop_caches()

    def _write_global(self) -> None:
        self._drop_caches()
        for parameter, values in self._anchors(_places_to_read_into(self._parameters)):
            for tensor in _holders(parameter):
                tensor.copy_(values)
        self._buffers.put(self._buffer_anchors())
        self.after_global()

    def _drop_caches(self) -> None:
        """Drops the weights that autocast has converted and FSDP2 has gathered for the next forward pass."""
        torch.clear_autocast_cache()
        if isinstance(self._model, nn.Module) and any(is_sharded(p.tensor) for p in self._parameters):
            reshard(self._model)


class _Kept:
    """A copy of the weights in host memory, with the optimizer's modes that belong to them."""

    def __init__(self, parameters: list[Parameter], buffers: Buffers, groups: list[dict[str, Any]]) -> None:
        self._buffers, self._copies = buffers, buffers.copies()
        room = iter(room_for([one for p in parameters for one in _holders(p) if type(one) is Tensor]))
        self._values = [
            (p, [next(room).copy_(one) if type(one) is Tensor else copy_to_host(one) for one in _holders(p)])
            for p in parameters
        ]
        self._modes = [(group, group["train_mode"]) for group in groups]

    def put_back(self) -> None:
        for parameter, kept in self._values:
            parameter.follow()
            for tensor, values in zip(_holders(parameter), kept, strict=True):
                tensor.copy_(values)
        self._buffers.put(self._copies)
        for group, mode in self._modes:
            group["train_mode"] = mode


def _places_to_read_into(parameters: list[Parameter]) -> Iterator[Tensor]:
    """Yields each parameter's own memory if its anchor has that form, and otherwise one scratch for all of them."""
    scratch = torch.empty(max((one.real.numel() for one in parameters), default=0), dtype=torch.float32, device="cpu")
    for own in (one.real.data for one in parameters):
        fits = type(own) is Tensor and own.is_cpu and own.dtype == torch.float32 and own.is_contiguous()
        yield own if fits and has_plain_storage(own) else scratch[: own.numel()].view(own.shape)


def _holders(parameter: Parameter) -> list[Tensor]:
    """Returns views that leave the version counters alone, so a graph that awaits its backward pass stays valid."""
    return [parameter.real.data] + ([] if parameter.working is None else [local(parameter.working).data])
