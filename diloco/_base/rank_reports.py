"""Under `diloco launch`, a rank tells the launcher's process on its host how far it has come.

Each report is a line "PID WORD DETAIL" in a named pipe, which keeps their order and works on a full disk.
"""

from __future__ import annotations

import ctypes
import os
import threading
import time
from contextlib import suppress
from functools import cache
from typing import Literal

PIPE_VARIABLE = "LEARNER_REPORTS"
_PULSE_S = 0.5
_semaphore = (ctypes.c_long * 16)()  # It has room for a sem_t, and outlives the thread, which a forked child lacks.

# "waits" says that a transfer which the rank waits for is making progress, and "halts" that it gives up a step.
# "left" says that all ranks have left the training loop, and "undelivered" that no syncer took the last work.
# "refused" says that the script would spoil the model, which a restart would not change.
Word = Literal[
    "trains", "finished", "left", "undelivered", "spent", "stopped", "halts", "closes", "closed", "pulse", "waits",
    "refused",
]  # fmt: skip


def report(word: Word, learner: object = None) -> None:
    if pipe := os.environ.get(PIPE_VARIABLE):
        with suppress(OSError), open(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK), "wb", buffering=0) as file:
            file.write(f"{os.getpid()} {word} {id(learner)}\n".encode())
        if word == "trains":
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
        report("pulse")
        time.sleep(_PULSE_S)
        if ctypes.pythonapi.Py_AddPendingCall(libc.sem_post, _semaphore) == 0:
            libc.sem_wait(_semaphore)
