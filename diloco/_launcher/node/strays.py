"""Ends whatever the children of this process have left behind, such as a script's own subprocesses."""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

from diloco._launcher.node.processes import parents

_PR_SET_CHILD_SUBREAPER = 36


@contextmanager
def no_process_left(*, only_after_error: bool = False) -> Iterator[None]:
    """Adopts orphaned descendants, and kills all new children at the end of the block."""
    earlier = _children()  # a shell that became this process by exec may have had some
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    try:
        yield
    except BaseException:
        _kill_all_but(earlier)
        raise
    if not only_after_error:
        _kill_all_but(earlier)


def _kill_all_but(spared: set[int]) -> None:
    while left := _children() - spared:
        for pid in left:
            try:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
            except OSError:  # it runs as another user
                spared.add(pid)


def _children() -> set[int]:
    return {pid for pid, parent in parents().items() if parent == os.getpid()}
