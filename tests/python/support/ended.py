"""Whether a process has ended, its files closed or not."""

from __future__ import annotations

import os
import select


def gone(pid: int, timeout_s: float = 20.0) -> bool:
    """Blocks until the process has ended; it need not be our child."""
    try:
        fd = os.pidfd_open(pid)
    except ProcessLookupError:
        return True
    try:
        ended = select.poll()  # select() refuses the high descriptors of a worker that has run many tests.
        ended.register(fd, select.POLLIN)
        return bool(ended.poll(1000 * timeout_s))
    finally:
        os.close(fd)
