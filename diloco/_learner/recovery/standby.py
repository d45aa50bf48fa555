"""Completes an island's exit checkpoint when only some of its ranks fail.

The other ranks then wait in a collective until they are killed. Their state is intact, so a thread stores it.

NCCL stops only a stream, and the host runs on into steps that the device never makes. Events therefore tell which step
the state belongs to. While such a collective waits, a new kernel or a device allocation can wait for it too.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

import torch

_LOOK_S = 1.0
_LAST_STEP_S = 60.0  # A device that needs longer for the steps in its queue is taken to be stuck.


@dataclass
class _QueuedStep:
    steps: int
    ended: torch.Event
    next_began: torch.Event | None = None


class Standby:
    """Calls a method once a second on its own thread, until that returns True. It does not keep the object alive."""

    def __init__(self, method: Callable[[Standby], bool], device: torch.device) -> None:
        self._method, self._device = weakref.WeakMethod(method), device
        self._has_streams = device.type == getattr(torch.accelerator.current_accelerator(), "type", None)
        self._queued: deque[_QueuedStep] = deque()
        self.closing = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="diloco-standby", daemon=True)
        self._thread.start()

    def before_step(self) -> None:
        if self._queued and self._queued[-1].next_began is None:
            self._queued[-1].next_began = self._event()

    def after_step(self, steps: int) -> None:
        if self._has_streams:
            self._queued.append(_QueuedStep(steps, self._event()))

    def steps_on_device(self) -> int | None:
        """Returns how many steps the device has finished, or None if it has no streams or has finished none."""
        return max((one.steps for one in self._queued.copy() if one.ended.query()), default=None)

    def is_held_after(self, steps: int) -> bool:
        """Returns whether the host has begun the optimizer's next step, and the device has not."""
        return any(one.steps == steps and one.next_began and not one.next_began.query() for one in self._queued.copy())

    def catches_up(self) -> bool:
        """Waits for the device to finish the host's last step. It cannot if another rank has failed before that."""
        if not self._has_streams:
            return True
        last = self._queued[-1].ended if self._queued and self._queued[-1].next_began is None else self._event()
        give_up = time.monotonic() + _LAST_STEP_S
        while not last.query():
            if not self._thread.is_alive() or time.monotonic() > give_up:
                return False
            time.sleep(0.01)
        return True

    def beside_training(self) -> AbstractContextManager[object]:
        """Reads the device on a stream of its own, because the training's stream may wait for a collective."""
        return torch.Stream(self._device) if self._has_streams else nullcontext()

    def close(self) -> None:
        self.closing.set()
        if self._thread is not threading.current_thread():  # The garbage collector may close a learner on any thread.
            self._thread.join()

    def _event(self) -> torch.Event:
        return torch.accelerator.current_stream(self._device).record_event()

    def _serve(self) -> None:
        if self._has_streams:  # Leaving a stream returns to the thread's device, and would open a context on GPU 0.
            torch.accelerator.set_device_index(self._device)
        while not self.closing.wait(_LOOK_S) and (method := self._method()) and not method(self):
            del method
            while len(self._queued) > 1 and self._queued[1].ended.query():
                self._queued.popleft()
