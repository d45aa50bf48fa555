"""Follows a model that moves to its device after it was wrapped, as in accelerate's prepare()."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch

from diloco import config
from diloco._errors import logger
from diloco._learner.context import LearnerContext
from diloco._learner.device_defaults import device_defaults


class RingOptions(NamedTuple):
    """What the user has given, without the defaults that depend on the device."""

    settings: dict[str, str]
    with_kernels: bool


class Placement:
    """A learner gets one ring in its life. In collective mode, which has no `options`, it gets none later."""

    def __init__(self, context: LearnerContext, options: RingOptions | None) -> None:
        self._context, self._options = context, options
        self._devices = context.weights.devices
        self._home = _first_accelerator(self._devices)
        self._said_slow = False
        self.capturing = _capture_check(self._home)

    def follow(self) -> None:
        """Call before each boundary, when Weights has seen the step."""
        context, devices = self._context, self._context.weights.devices
        if devices == self._devices or context.closed:
            return
        device = _first_accelerator(devices)
        if self._home is None and device is not None and self._options is not None:
            self._make_ring(device, self._options)
            self._home = device
        if self._options is not None and self._home is not None and self._home in devices:
            context.buffers.move_mirrors(self._home)
        if others := [str(one) for one in devices if one.type != "cpu" and one != self._home]:
            why = f"its ring is on {self._home}" if self._options else "collective mode chooses its device at the start"
            self._say_slow(f"parameters have moved to {' and '.join(others)}, but {why}")
        self._devices, self.capturing = devices, _capture_check(device)

    def _make_ring(self, device: torch.device, options: RingOptions) -> None:
        context = self._context
        own = config.take_own_settings(device_defaults(one.real for one in context.parameters) | options.settings)
        ring_bytes = own["device_buffer_bytes"]
        if context.island is not None and (split := context.island.split) is not None:
            ring_bytes = split.ring_bytes(ring_bytes)
            if not split.move(context.native, device):
                self._say_slow(f"the process group of split_replicas cannot move tensors that are on {device.type}")
        context.native.make_ring(ring_bytes, own["staging_threads"], options.with_kernels)
        logger.info("[%s] the model has moved to %s: %s", context.learner_id, device, context.native.describe())

    def _say_slow(self, why: str) -> None:
        if not self._said_slow:
            self._said_slow = True
            self._context.warn(
                "slow-device-path",
                f"{why}, so training waits while they are copied through host memory. Move the model to its device "
                "before you wrap the optimizer",
            )


def _first_accelerator(devices: list[torch.device]) -> torch.device | None:
    return next((device for device in devices if device.type != "cpu"), None)


def _capture_check(device: torch.device | None) -> Callable[[], bool] | None:
    return getattr(getattr(torch, device.type, None), "is_current_stream_capturing", None) if device else None
