"""Under `diloco launch`, a rank tells the launcher's process on its host how far it has come.

Each report is one line in a named pipe, which keeps their order and works on a full disk.
"""

from __future__ import annotations

import ctypes
import enum
import os
import threading
import time
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from diloco._base.launch import this_launch
from diloco._base.old_python import StrEnum

_PULSE_S = 0.5
_semaphore = (ctypes.c_long * 16)()  # It has room for a sem_t, and outlives the thread, which a forked child lacks.


class Event(StrEnum):
    TRAINS = enum.auto()  # The learner has made its first step.
    LOOPS = enum.auto()  # The script has begun a loop over steps(), epochs() or batches().
    PULSE = enum.auto()  # The main thread has run Python again.
    WAITS = enum.auto()  # A transfer that the rank waits for is making progress.
    LEFT = enum.auto()  # All ranks have left the training loop.
    FINISHED = enum.auto()  # The script has closed the learner of its own accord.
    SPENT = enum.auto()  # The learner has seen that the budget is spent.
    STOPPED = enum.auto()  # It was drained.
    HALTS = enum.auto()  # It gives up the step under way.
    CLOSES = enum.auto()  # It delivers its work and stores its state.
    CLOSED = enum.auto()
    UNDELIVERED = enum.auto()  # No syncer took its last work.
    REFUSED = enum.auto()  # This learner would spoil the model, which a restart would not change.
    SCRIPT_REFUSED = enum.auto()  # The script would do so in any learner.
    ENDED = enum.auto()  # The rank's process has ended. Its witness in `node/tied.py` reports that.
    SIGNALLED = enum.auto()  # The launcher's process on this host has got a signal that stops it.


class RankReport(NamedTuple):
    """For ENDED, `who` is a rank and `detail` its return code. Otherwise they are a process and its learner."""

    event: Event
    who: int = 0
    detail: int = 0

    def line(self) -> bytes:
        return f"{self.who} {self.event} {self.detail}\n".encode()

    @classmethod
    def of_line(cls, line: bytes) -> RankReport:
        """Raises ValueError for a line that is no report."""
        who, event, detail = line.decode().split()
        return cls(Event(event), int(who), int(detail))


def report(event: Event, learner: object = None) -> None:
    if pipe := this_launch().reports:
        with suppress(OSError), open(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK), "wb", buffering=0) as file:
            file.write(RankReport(event, os.getpid(), id(learner)).line())
        if event is Event.TRAINS:
            _start_pulse()


@cache
def _start_pulse() -> None:
    threading.Thread(target=_pulse, name="diloco-pulse", daemon=True).start()


def _pulse() -> None:
    """Reports whenever the main thread has run Python again. One that waits for a hung GPU spins, and so looks busy.

    The interpreter makes a pending call between two instructions. That call is a C function, which no script notices.
    """
    libc = ctypes.CDLL(None)
    libc.sem_init(_semaphore, 0, 0)
    while True:
        report(Event.PULSE)
        time.sleep(_PULSE_S)
        if ctypes.pythonapi.Py_AddPendingCall(libc.sem_post, _semaphore) == 0:
            libc.sem_wait(_semaphore)
