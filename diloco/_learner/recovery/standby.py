"""Completes an island's exit checkpoint when only some of its ranks fail.

The other ranks then wait in a collective until they are killed. Their state is intact, so a thread stores it.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

_LOOK_S = 1.0


class Standby:
    """Calls a method once a second on its own thread, until that returns True. It does not keep the object alive."""

    def __init__(self, method: Callable[[Standby], bool], device: torch.device) -> None:
        self._method, self._device = weakref.WeakMethod(method), device
        self._has_streams = device.type == getattr(torch.accelerator.current_accelerator(), "type", None)
        self._stepped: torch.Event | None = None
        self.closing = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="diloco-standby", daemon=True)
        self._thread.start()

    def after_step(self) -> None:
        if self._has_streams:
            self._stepped = torch.accelerator.current_stream(self._device).record_event()

    @contextmanager
    def beside_training(self) -> Iterator[None]:
        """Reads the device on a stream of its own, because the training's stream waits for the collective."""
        if self._stepped is None:
            yield
        elif self._stepped.query():
            with torch.Stream(self._device):
                yield
        else:
            raise RuntimeError("its device has not finished the last step")

    def close(self) -> None:
        self.closing.set()
        if self._thread is not threading.current_thread():  # The garbage collector may close a learner on any thread.
            self._thread.join()

    def _serve(self) -> None:
        while not self.closing.wait(_LOOK_S) and (method := self._method()) and not method(self):
            del method
