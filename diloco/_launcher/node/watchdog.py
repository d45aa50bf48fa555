"""Logs the stacks of a hung learner and ends it. It runs beside torchrun, so it works on every kind of cluster.

It also ends a learner whose run has gone back to a snapshot, and a pod whose site has lost its run.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from contextlib import suppress

import diloco
from diloco._launcher.core.contact import Contact
from diloco._launcher.core.hang import HangJudge
from diloco._launcher.node.processes import Activity, catches, descendants
from diloco._launcher.shell.line import FAR_S, NEAR_S, timeline_of
from diloco._shards import Status
from diloco.config import STACKS_SIGNAL

HUNG, WENT_BACK, LOST_THE_RUN = 71, 74, 75
_LONGEST_POLL_S = 5.0
_STACKS_S = 0.3  # for each process to write them
_KILL_S = 35.0  # a process that waits inside the kernel may never end


class Watchdog:
    """`alone_s` is 0 unless the learner is a pod of a joined site. Only the first node of a learner `leads`, and the
    others may be idle while it writes a checkpoint."""

    def __init__(self, hang_s: float, stop_s: float, status: Status, alone_s: float, leads: bool) -> None:
        self._timeline, self._alone_s, self._leads = timeline_of(status), alone_s, leads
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
        contact = Contact(time.monotonic())
        while not self._ended.wait(self._poll_s):
            status = None
            try:
                status = diloco.status(os.environ["DILOCO_SYNCER"], FAR_S if self._timeline else NEAR_S)
                contact.answered(time.monotonic())
            except (ConnectionError, ValueError) as error:
                if (
                    self._alone_s
                    and not self.judge.spent
                    and (why := contact.verdict(error, self._alone_s, time.monotonic()))
                ):
                    return self._kill(LOST_THE_RUN, why)
            if status and timeline_of(status) != self._timeline:
                return self._kill(WENT_BACK, "the run has gone back to earlier weights, so this learner must restart")
            now += self._poll_s  # the time in which the whole job is suspended does not count
            busy = activity.busy(time.monotonic()) or not self._leads
            if (why := self.judge.verdict(status, busy, now)) and self._ends_it:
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
        self._kill(HUNG, "the learner is ended")

    def _kill(self, exit_status: int, why: str) -> None:
        self.exit_status = exit_status
        print(f"diloco launch: {why}", file=sys.stderr)
        for pid in descendants():
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        if not self._ended.wait(_KILL_S):
            os._exit(self.exit_status)
