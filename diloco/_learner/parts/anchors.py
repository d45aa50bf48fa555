"""The global weights as a learner has last received them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor

from diloco._learner.parts.session import Session
from diloco._model.dtensor import unsharded
from diloco._model.host_memory import room_for
from diloco._model.parameters import Parameter
from diloco._model.values.buffers import Buffer, Buffers


class Anchors:
    """Reads the anchors of parameters and buffers from the native learner, in float32 on the CPU.

    The native learner counts the first parameters, then the buffers, then added parameters or other stages' tensors.
    """

    def __init__(self, session: Session, parameters: list[Parameter], buffers: Buffers) -> None:
        self._session, self._parameters, self._buffers = session, parameters, buffers
        self._first_buffer = len(parameters)

    def parameters_among(self, native: Iterable[int]) -> list[int]:
        """Turns native indices into indices of parameters, and leaves out the other tensors."""
        first, buffers = self._first_buffer, len(self._buffers.all)
        indices = (at if at < first else at - buffers for at in native if not first <= at < first + buffers)
        return [index for index in indices if index < len(self._parameters)]

    def local_parameters(self) -> set[int]:
        """Returns the indices of the parameters that only this learner trains."""
        return set(self.parameters_among(self._session.local_tensors()))

    def of(self, index: int, into: Tensor | None = None) -> Tensor:
        """Returns the anchor of the parameter with this index."""
        native = index if index < self._first_buffer else index + len(self._buffers.all)
        return self._session.native.anchor(native, self._parameters[index].real, into)

    def of_parameters(self, into: Iterable[Tensor]) -> Iterator[tuple[Parameter, Tensor]]:
        """Yields the anchors of the parameters that the run has. `into` has room for each of all parameters."""
        local = self.local_parameters()
        for index, (parameter, room) in enumerate(zip(self._parameters, into, strict=True)):
            if index not in local:
                yield parameter, self.of(index, room)

    def of_buffers(self) -> Iterator[tuple[Buffer, Tensor]]:
        """Yields the anchors of the buffers that the run has."""
        local, active = self._session.local_tensors() if self._buffers.all else set(), set(self._buffers.active)
        for index, buffer in enumerate(self._buffers.all, self._first_buffer):
            if index not in local and buffer in active:
                yield buffer, self._session.native.anchor(index, buffer.mirror)

    def named(self) -> Iterator[tuple[str, Tensor]]:
        """Yields the anchors of the run's parameters and of all buffers, as they travel."""
        for parameter, values in self.of_parameters(room_for([one.real for one in self._parameters], torch.float32)):
            yield parameter.name, values
        for index, buffer in enumerate(self._buffers.all, self._first_buffer):
            yield buffer.name, self._session.native.anchor(index, buffer.mirror)

    def state_dict(self, *, aliases: bool = True, full: bool = False, buffers: bool = False) -> dict[str, Tensor]:
        """Returns the anchors with the dtypes and shapes of the model. See `Learner.anchor_state_dict()`."""
        once: dict[str, Tensor] = {}
        others: dict[str, Sequence[str]] = {parameter.name: parameter.aliases for parameter in self._parameters}
        for index, parameter in enumerate(self._parameters):
            values = parameter.as_parameter(self.of(index))
            once[parameter.name] = unsharded(values) if full else values
        for buffer, numbers in self.of_buffers() if buffers else ():
            values, others[buffer.name] = buffer.as_in_model(numbers), buffer.aliases
            once[buffer.name] = unsharded(values) if full else values
        if full and (island := self._session.ranks.island) is not None:
            once = island.of_all_stages(once)
            others |= {spec.name: spec.aliases for spec in (*island.foreign, *island.foreign_buffers)}
        return {name: values for first, values in once.items() for name in (first, *(others[first] if aliases else ()))}

    @torch.no_grad()
    def fill_uninitialised(self) -> None:
        """Copies the anchors into parameters that are not finite, as after to_empty(). An adoption would keep a NaN."""
        for index, parameter in enumerate(self._parameters):
            values = parameter.real.detach()
            if values.numel() and not torch.stack(values.aminmax()).isfinite().all():  # This needs no large copy.
                parameter.real.copy_(self.of(index))
