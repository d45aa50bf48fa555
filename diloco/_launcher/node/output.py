"""Keeps a full disk from ending a script at its next print(), and a proxy's loopback ports out of its log."""

from __future__ import annotations

import os
import select
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

_PIPE_BYTES = 1 << 20  # one read of this size empties a pipe


@contextmanager
def relayed_output(rewrite: Callable[[str], str] | None) -> Iterator[None]:
    """Passes output on through `rewrite`, and drops what cannot be written.

    It applies to stdout and stderr if they are one file. Otherwise, as in a pod, it only rewrites stderr.
    """
    is_one_file = stat.S_ISREG(os.fstat(1).st_mode) and os.path.sameopenfile(1, 2)
    if not (is_one_file or rewrite):
        yield
        return
    descriptors = (1, 2) if is_one_file else (2,)
    log, (source, sink), ended = os.dup(2), os.pipe(), os.eventfd(0)

    def copy() -> None:
        ready: list[int] = []
        while ended not in ready:  # a stray process may keep the pipe open for ever
            ready = select.select([ended, source], [], [])[0]
            if select.select([source], [], [], 0)[0]:
                with suppress(OSError):
                    piece = os.read(source, _PIPE_BYTES)
                    os.write(log, os.fsencode(rewrite(os.fsdecode(piece))) if rewrite else piece)

    copier = threading.Thread(target=copy, name="diloco-output", daemon=True)
    copier.start()
    for descriptor in descriptors:
        os.dup2(sink, descriptor)
    try:
        yield
    finally:
        for descriptor in descriptors:
            os.dup2(log, descriptor)
        os.eventfd_write(ended, 1)
        copier.join()
        for descriptor in (log, source, sink, ended):
            os.close(descriptor)
