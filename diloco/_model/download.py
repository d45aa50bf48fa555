"""Copies small tensors from a device to the host without making the training thread wait."""

from __future__ import annotations

import torch
from torch import Tensor


class HostCopy:
    """Copies to the host the values that the tensors have at this point of their devices' current streams."""

    def __init__(self, tensors: list[Tensor]) -> None:
        self._values: list[Tensor] = []
        self._events: list[torch.Event] = []
        for tensor in tensors:
            queued = not tensor.is_cpu and tensor.device.type == _accelerator()
            self._values.append(tensor if tensor.is_cpu else tensor.to("cpu", non_blocking=queued))
            if queued:
                self._events.append(torch.accelerator.current_stream(tensor.device).record_event())

    @property
    def queued(self) -> bool:
        """Whether get() may have to wait."""
        return bool(self._events)

    @property
    def arrived(self) -> bool:
        """Whether get() returns at once."""
        return all(event.query() for event in self._events)

    def get(self) -> list[Tensor]:
        """Returns the values on the CPU. This waits until they have arrived."""
        for event in self._events:
            event.synchronize()
        return self._values


def _accelerator() -> str | None:
    device = torch.accelerator.current_accelerator()
    return None if device is None else device.type
