"""Logs the stacks of a hung learner and ends it. It runs beside torchrun, so it works on every kind of cluster."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from contextlib import suppress

import diloco
from diloco._shards import Status
from diloco._tools.launch.hang import HangJudge
from diloco._tools.launch.processes import Activity, catches, descendants
from diloco.config import STACKS_SIGNAL

HUNG = 71
_LONGEST_POLL_S = 5.0
_STACKS_S = 0.3  # for each process to write them
_KILL_S = 35.0  # a process that waits inside the kernel may never end


class Watchdog:
    def __init__(self, hang_s: float, stop_s: float, status: Status) -> None:
        self.exit_status = 0  # set when it ends the learner
        self.judge = HangJudge(os.environ["DILOCO_LEARNER_ID"], hang_s, stop_s, status)
        self._poll_s = min(_LONGEST_POLL_S, max(1.0, min(hang_s or stop_s, stop_s)) / 4)
        self._ends_it = hang_s > 0
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="diloco-watchdog")
        self._thread.start()

    def close(self) -> None:
        self._ended.set()
        self._thread.join()

    def _watch(self) -> None:
        activity, now = Activity(time.monotonic()), 0.0
        while not self._ended.wait(self._poll_s):
            status = None
            with suppress(ConnectionError, ValueError):
                status = diloco.status(os.environ["DILOCO_SYNCER"], 2.0)
            now += self._poll_s  # the time in which the whole job is suspended does not count
            if (why := self.judge.verdict(status, activity.busy(time.monotonic()), now)) and self._ends_it:
                self._end_learner(why)

    def _end_learner(self, why: str) -> None:
        self.exit_status = HUNG
        print(f"diloco launch: the learner hangs: {why}. If it did not, raise --hang-s and --stop-s.", file=sys.stderr)
        for pid in descendants():
            with suppress(OSError):
                if catches(pid, STACKS_SIGNAL):
                    print(f"diloco launch: the stacks of process {pid}:", file=sys.stderr)
                    os.kill(pid, STACKS_SIGNAL)
                    time.sleep(_STACKS_S)
        for pid in descendants():
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        if not self._ended.wait(_KILL_S):
            os._exit(self.exit_status)
