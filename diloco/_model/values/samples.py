"""A few elements of every parameter, cheap enough to copy at every step and without waiting for a device."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from diloco._model.download import HostCopy
from diloco._model.native import _C
from diloco._model.parameters import Parameter

_ELEMENTS = 32


def window(values: Tensor, like: Tensor) -> Tensor:
    """Returns the elements of `values` at the indices where `like` has a run of adjacent memory near its middle."""
    if like.data_ptr() == 0:  # empty, or its memory was released
        return torch.empty(0, dtype=values.dtype, device=values.device)
    order = sorted(range(like.dim()), key=like.stride().__getitem__, reverse=True)
    values, like = values.detach().permute(order), like.detach().permute(order)
    while like.dim() > 1 and not like.is_contiguous():
        values, like = values[len(like) // 2], like[len(like) // 2]
    start = max(0, (like.numel() - _ELEMENTS) // 2)
    return values.reshape(-1)[start : start + _ELEMENTS]


class Sample(NamedTuple):
    """The windows of all parameters at one moment."""

    parts: HostCopy  # one for each device and dtype
    layout: list[tuple[int, int]]  # the index of the parameter and the length of each window, in the order of `parts`

    def flat(self) -> Tensor:
        """Returns all elements as float32 on the CPU. This waits for the device."""
        parts = [part.float() for part in self.parts.get()]
        return parts[0] if len(parts) == 1 else torch.cat(parts)

    def by_parameter(self) -> dict[int, Tensor]:
        indices, lengths = zip(*self.layout, strict=True)
        return dict(zip(indices, self.flat().split(list(lengths)), strict=True))  # type: ignore[no-untyped-call]


class Sampler:
    """Takes samples of a list of parameters, which may grow and whose memory may be replaced."""

    def __init__(self, parameters: list[Parameter]) -> None:
        self._parameters = parameters
        self._windows = _C.Windows([], [])
        self._layout: list[tuple[int, int]] = []
        self.devices: list[torch.device] = []  # at the last sample, in the order of the parameters

    def take(self) -> Sample:
        while len(self._layout) != len(self._parameters) or (parts := self._windows.take()) is None:
            self._locate()
        return Sample(HostCopy(parts), self._layout)

    def _locate(self) -> None:
        tensors = [parameter.real for parameter in self._parameters]
        self.devices = list(dict.fromkeys(tensor.device for tensor in tensors))
        groups: dict[object, dict[int, Tensor]] = {}
        for index, tensor in enumerate(tensors):
            groups.setdefault((tensor.device, tensor.dtype), {})[index] = window(tensor, tensor)
        self._windows = _C.Windows(tensors, [list(group.values()) for group in groups.values()])
        self._layout = [(index, len(values)) for group in groups.values() for index, values in group.items()]
