"""Runs a learner's requests beside its training."""

from __future__ import annotations

import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue

_SLICE_S = 0.2  # between two looks whether the script has ended
_SLICES = 25  # Beside a longer step, the start of a thread does not count.


class Courier(threading.Thread):
    """A thread that stays a while for another job, because starting one at each step would slow the training.

    It is no daemon, because one that returns from native code while the interpreter ends would abort the process.

    Attributes:
        busy: It is held while the thread has a job, and for good once the thread takes no more.
    """

    def __init__(self, job: Callable[[], None]) -> None:
        super().__init__(name="diloco-lease", daemon=False)
        self._jobs, self.busy = SimpleQueue[Callable[[], None] | None](), threading.Lock()
        self.offer(job)
        self.start()

    def offer(self, job: Callable[[], None] | None) -> bool:
        """Returns whether the thread has taken the job. None ends it."""
        if is_free := self.busy.acquire(blocking=False):
            self._jobs.put(job)
        return is_free

    def run(self) -> None:
        while job := self._next_job():
            job()
            del job
            self.busy.release()

    def _next_job(self) -> Callable[[], None] | None:
        for _ in range(_SLICES):
            try:
                return self._jobs.get(timeout=_SLICE_S)
            except Empty:
                if not threading.main_thread().is_alive():
                    break
        self.offer(None)  # If that fails, a job has just come.
        return self._jobs.get()
