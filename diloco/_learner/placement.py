"""Follows a model that moves to its device after it was wrapped, as in accelerate's prepare()."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch

from diloco._base import config, own_gpus
from diloco._base.errors import logger
from diloco._learner.device_defaults import device_defaults
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session


class RingOptions(NamedTuple):
    """Holds the ring's options as the user has given them, without the defaults that depend on the device."""

    settings: dict[str, str]
    with_kernels: bool


class DevicePlacement:
    """Makes the staging ring when the model reaches its device.

    A learner gets only one ring. In collective mode, which has no `options`, it gets none after the start.
    """

    def __init__(self, session: Session, replica: Replica, options: RingOptions | None) -> None:
        self._session, self._replica, self._options = session, replica, options
        self._devices = replica.weights.devices
        self._home = _first_accelerator(self._devices)
        self._warned_of_slow_path = False
        self._capturing = _capture_check(self._home)

    def refuse_graph_capture(self) -> None:
        if self._capturing is not None and self._capturing():
            raise RuntimeError(
                "step() is being captured into a graph, whose replays would never synchronise. Capture the inner "
                "optimizer's step, and call diloco.Learner.step() after each replay"
            )

    def warn_of_idle_gpus(self) -> None:
        """Warns if the launcher has given this learner GPUs, and it trains without them. Call it at the first step."""
        is_on_cpu = _first_accelerator(self._replica.weights.devices) is None
        offloads = own_gpus.are_in_use() and torch.cuda.max_memory_allocated() > 0
        if own_gpus.of_learner() and is_on_cpu and not offloads and self._session.ranks.rank == 0:
            gpus = ",".join(own_gpus.of_learner())
            text = (
                f"it trains on the CPU, and its GPUs ({gpus}) are idle. Move the model there, or launch with --gpus 0"
            )
            self._session.warn("gpus-unused", text)

    def follow(self) -> None:
        """Follows parameters that have moved. Call it before each boundary, when Weights has seen the step."""
        session, replica, devices = self._session, self._replica, self._replica.weights.devices
        if devices == self._devices or session.closed:
            return
        device = _first_accelerator(devices)
        if self._home is None and device is not None and self._options is not None:
            self._make_ring(device, self._options)
            self._home = device
        if self._options is not None and self._home is not None and self._home in devices:
            replica.buffers.move_mirrors(self._home)
        if others := [str(one) for one in devices if one.type != "cpu" and one != self._home]:
            why = f"its ring is on {self._home}" if self._options else "collective mode chooses its device at the start"
            self._warn_of_slow_path(f"parameters have moved to {' and '.join(others)}, but {why}")
        self._devices, self._capturing = devices, _capture_check(device)

    def _make_ring(self, device: torch.device, options: RingOptions) -> None:
        session, replica = self._session, self._replica
        own = config.take_own_settings(device_defaults(one.real for one in replica.parameters) | options.settings)
        ring_bytes = own["device_buffer_bytes"]
        if session.ranks.island is not None and (split := session.ranks.island.split) is not None:
            ring_bytes = split.ring_bytes(ring_bytes)
            if not split.move(session.native, device):
                self._warn_of_slow_path(
                    f"the process group of split_replicas cannot move tensors that are on {device.type}"
                )
        session.native.make_ring(ring_bytes, own["staging_threads"], options.with_kernels)
        logger.info("[%s] the model has moved to %s: %s", session.learner_id, device, session.native.describe())

    def _warn_of_slow_path(self, why: str) -> None:
        if not self._warned_of_slow_path:
            self._warned_of_slow_path = True
            self._session.warn(
                "slow-device-path",
                f"{why}, so training waits while they are copied through host memory. Move the model to its device "
                "before you wrap the optimizer",
            )


def _first_accelerator(devices: list[torch.device]) -> torch.device | None:
    return next((device for device in devices if device.type != "cpu"), None)


def _capture_check(device: torch.device | None) -> Callable[[], bool] | None:
    return getattr(getattr(torch, device.type, None), "is_current_stream_capturing", None) if device else None
