"""The synchronised buffers of a model. The native learner works on a float32 mirror of each, because a module may
replace a buffer at any step, and because it knows no integers."""

from __future__ import annotations

from collections.abc import Iterable, MutableMapping
from typing import Any

import torch
from torch import Tensor

from diloco._base.errors import Advised, Warn
from diloco._model.dtensor import like, local
from diloco._model.parameters import Given, describe_tensor, dtype_name
from diloco._model.values.forms import from_numbers, hide_infinities, numbers_of, with_infinities

Place = tuple[MutableMapping[str, Any], str]  # a module's buffers, and a key


class Buffer:
    def __init__(self, names: list[str], places: list[Place], *, stands_in: bool = False) -> None:
        self.stands_in = stands_in  # no module has it, so only the learner can move it
        self.name, self.aliases, self._places = names[0], names[1:], places
        self._holder, self._key = places[0]
        self._hold(self._holder[self._key])
        self.dtype, self._shape = self.tensor.dtype, self.tensor.shape
        # A write could reach a batch or another tensor, or several elements of an expanded one.
        self._replaced = self._own.is_inference() or any(
            stride == 0 and size > 1 for size, stride in zip(self._own.shape, self._own.stride(), strict=True)
        )
        with torch.inference_mode(False):
            self.mirror = self.numbers.to(torch.float32, copy=True, memory_format=torch.contiguous_format)
        self.infinite = bool(self.mirror.isinf().any())  # in other buffers an infinity is a fault
        hide_infinities(self.mirror)

    def _hold(self, tensor: Tensor) -> None:
        self.tensor, self._own = tensor, local(tensor)
        self.numbers = numbers_of(self._own.data)
        self._address = self._own.data_ptr()

    def given(self) -> Given:
        return self.name, self.mirror, self.aliases, dtype_name(self.dtype)

    def in_place(self) -> bool:
        now = self._holder.get(self._key)
        return now is self.tensor and self._own.data_ptr() == self._address and now.shape == self._shape

    def follow(self) -> str:
        """Takes the tensor that the module has now. Returns "", or what that is if it does not fit."""
        now = self._holder.get(self._key)
        if now is None:
            return "None"
        floats = now.is_floating_point() and self.dtype.is_floating_point
        if now.shape != self._shape or local(now).shape != self._own.shape or not (floats or now.dtype == self.dtype):
            return describe_tensor(now)
        self._hold(now)
        self._replaced = True
        return ""

    def make_writable(self) -> bool:
        """Copies the buffer if a write could reach other tensors, and returns whether it did."""
        if not self._replaced:
            return False
        shared, self._replaced = self.tensor, False
        with torch.inference_mode(False):
            self._hold(shared.detach().clone())
        for holder, key in self._places:
            if holder.get(key) is shared:
                holder[key] = self.tensor
        return True

    def as_in_model(self, numbers: Tensor) -> Tensor:
        return like(from_numbers(numbers, self.dtype), self.tensor)


class Buffers:
    """Copies between a model's buffers and their mirrors.

    Call read() before the native learner may stage or adopt, and write() when it has adopted.
    """

    def __init__(self, buffers: list[Buffer], warn: Warn) -> None:
        self.all, self.active, self._warn = buffers, list(buffers), warn
        self._group()

    def _group(self) -> None:
        """Groups the buffers by device and dtype, so that one kernel copies each group."""
        groups: dict[object, tuple[list[Tensor], list[Tensor]]] = {}
        self._single = []
        for buffer in self.active:
            if buffer.infinite or buffer.dtype == torch.float64:
                self._single.append(buffer)
            else:
                mirrors, numbers = groups.setdefault((buffer.numbers.device, buffer.numbers.dtype), ([], []))
                mirrors.append(buffer.mirror)
                numbers.append(buffer.numbers)
        self._groups = list(groups.values())

    def _follow(self) -> None:
        moved = [buffer for buffer in self.active if not buffer.in_place()]
        for buffer in moved:
            if now := buffer.follow():
                self.active.remove(buffer)
                self._warn(
                    "buffers-local",
                    Advised(
                        f"buffer '{buffer.name}' has become {now}, so it stays local from now on, and the export has "
                        "its earlier form. Expected one shape and dtype all along; run a forward pass before you wrap "
                        "the optimizer",
                        ", or name it in local_buffers",
                    ),
                )
        if moved:
            self._group()

    def _make_writable(self) -> None:
        if sum(buffer.make_writable() for buffer in self.active):
            self._group()

    def move_mirrors(self, device: torch.device) -> None:
        """Moves the mirrors to the model's new device.

        Each mirror stays the same object, because the native learner holds it.
        """
        active = set(self.active)
        with torch.inference_mode(False):
            for buffer in self.all:
                if buffer.stands_in:
                    buffer.tensor.data = buffer.tensor.to(device)
                    buffer.follow()
                buffer.mirror.data = buffer.mirror.to(buffer.numbers.device if buffer in active else device)
        self._group()

    def clear(self) -> None:
        self.all.clear()
        self.active.clear()
        self._group()

    def read(self) -> None:
        self._follow()
        for mirrors, numbers in self._groups:
            torch._foreach_copy_(mirrors, numbers)
        for buffer in self._single:
            buffer.mirror.copy_(buffer.numbers)
            if buffer.infinite:
                hide_infinities(buffer.mirror)

    def write(self) -> None:
        self._make_writable()
        for mirrors, numbers in self._groups:
            torch._foreach_copy_(numbers, mirrors)
        for buffer in self._single:
            new, own = with_infinities(buffer.mirror).to(buffer.numbers.device), buffer.numbers
            own.copy_(torch.where(own.float() == new, own, new))  # a float64 constant keeps its digits

    def copies(self) -> list[tuple[Buffer, Tensor]]:
        """Copies the values of each synchronised buffer to the CPU."""
        self._follow()
        return [(buffer, buffer.numbers.to("cpu", copy=True)) for buffer in self.active]

    def put(self, values: Iterable[tuple[Buffer, Tensor]]) -> None:
        """Writes copies or anchors into the model."""
        self._follow()
        self._make_writable()
        active = set(self.active)
        for buffer, numbers in values:
            if buffer in active:
                buffer.numbers.copy_(with_infinities(numbers) if numbers.dtype == torch.float32 else numbers)
