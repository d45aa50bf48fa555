"""Keeps a full disk from ending a script at its next print()."""

from __future__ import annotations

import os
import select
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_PIPE_BYTES = 1 << 20  # one read of this size empties a pipe


@contextmanager
def lossy_output() -> Iterator[None]:
    """Drops output that cannot be written. It applies if stdout and stderr are one file."""
    if not (stat.S_ISREG(os.fstat(1).st_mode) and os.path.sameopenfile(1, 2)):
        yield
        return
    log, (source, sink), ended = os.dup(1), os.pipe(), os.eventfd(0)

    def copy() -> None:
        ready: list[int] = []
        while ended not in ready:  # a stray process may keep the pipe open for ever
            ready = select.select([ended, source], [], [])[0]
            if select.select([source], [], [], 0)[0]:
                with suppress(OSError):
                    os.write(log, os.read(source, _PIPE_BYTES))

    copier = threading.Thread(target=copy, name="diloco-output", daemon=True)
    copier.start()
    for descriptor in (1, 2):
        os.dup2(sink, descriptor)
    try:
        yield
    finally:
        for descriptor in (1, 2):
            os.dup2(log, descriptor)
        os.eventfd_write(ended, 1)
        copier.join()
        for descriptor in (log, source, sink, ended):
            os.close(descriptor)
