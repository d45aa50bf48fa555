"""Memory for a donor's objects. The page faults of a fresh buffer take five times as long as the copy into it, so
buffers are used again, and a fresh one is touched by another thread than the one that trains."""

from __future__ import annotations

import mmap
from threading import Thread

from diloco._model.native import _C
from diloco._model.state.serialise import as_tensor


class WarmBuffers:
    def __init__(self, size: int) -> None:
        self._size, self._pool = size, _C.BufferPool(size)
        self._touching: Thread | None = None

    def ready(self) -> bool:
        """Returns whether take() costs nothing now. If not, it prepares a buffer in the background."""
        if self._pool.idle_bytes() > 0:
            return True
        if not (self._touching and self._touching.is_alive()):
            self._touching = Thread(target=self._touch, name="diloco-buffers")
            self._touching.start()
        return False

    def take(self, size: int) -> _C.Buffer:
        return self._pool.make(size, self._size)

    def _touch(self) -> None:
        as_tensor(self.take(self._size))[:: mmap.PAGESIZE].zero_()
