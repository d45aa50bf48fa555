"""Logs the stacks of a hung learner and ends it. It runs beside torchrun, so it works on every kind of cluster.

It also ends a learner whose run has gone back to a snapshot, and a pod whose site has lost its run.
"""

from __future__ import annotations

import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from diloco._base.config import STACKS_SIGNAL
from diloco._base.display import units
from diloco._base.errors import log_warning
from diloco._base.launch import this_launch
from diloco._base.patience import Patience
from diloco._launcher.core import grace
from diloco._launcher.core.contact import Contact
from diloco._launcher.core.events import Outcome, Silence
from diloco._launcher.core.hang import BUSY_FACTOR, HangJudge
from diloco._launcher.core.view import View
from diloco._launcher.node.listener import Listener
from diloco._launcher.node.processes import Activity, catches, descendants, kill_descendants
from diloco._launcher.sites.client import SyncerClient
from diloco._launcher.state.endings import STATUS_OF

_LONGEST_POLL_S = 5.0
_REUSE_S = 60.0  # The learner's steps show at shard 0, so the answers of distant shards may be old.
_STACKS_S = 0.3  # for each process to write them
_KILL_S = 35.0  # a process that waits inside the kernel may never end


class Watchdog:
    """Ends a learner that hangs or has lost its run. `alone_s` is 0 unless the learner is a pod of a joined site. Only
    the first node of a learner `leads`, and the others may be idle while it writes a checkpoint. It calls
    `on_progress` while the ranks get further. After a signal, only their closing counts as that."""

    def __init__(
        self,
        client: SyncerClient,
        hang_s: float,
        stop_s: float,
        alone_s: float,
        view: View,
        listener: Listener,
        leads: bool,
        on_progress: Callable[[], None],
    ) -> None:
        self.view, self._alone_s, self._listener, self._leads = view, alone_s, listener, leads
        self.verdict: Outcome | None = None  # set when it ends the learner
        self.judge = HangJudge(this_launch().learner_id, hang_s, stop_s, view)
        self._poll_s = min(_LONGEST_POLL_S, max(1.0, min(hang_s or stop_s, stop_s)) / 4)
        self._hang_s, self._grace_s = hang_s, grace.of_learner(stop_s)
        self._on_progress, self._progress, self._waits = on_progress, 0, 0
        self._after_signal = Patience(grace.of_ranks(stop_s))
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, args=[client], name="diloco-watchdog")
        self._thread.start()

    def close(self) -> None:
        self._ended.set()
        self._thread.join()

    def _watch(self, client: SyncerClient) -> None:
        activity, now = Activity(time.monotonic()), 0.0
        contact, ask_at = Contact(), 0.0
        while not self._ended.wait(self._poll_s):
            if now >= ask_at:  # In a large run, a learner at a joined site asks less often than it looks.
                answer = client.view(_REUSE_S)
                pause_s = 0.0 if isinstance(answer, Silence) else client.poller.pause_s
                ask_at = now + min(pause_s, (self._hang_s or math.inf) / 4)
            finished = self._listener.ranks.finished
            if isinstance(answer, Silence):
                why = contact.verdict(answer, self._alone_s, time.monotonic())
                if why and self._alone_s and not (finished or self.judge.spent):
                    return self._drain(why)
            elif answer.timeline != self.view.timeline:
                return self._kill(
                    Outcome.WENT_BACK, "the run has gone back to earlier weights, so this learner must restart"
                )
            else:
                self.view = answer
                contact.answered()
            now += self._poll_s  # the time in which the whole job is suspended does not count
            busy = activity.busy(time.monotonic(), self._listener.pulses)
            waits, self._waits = self._listener.waits > self._waits, self._listener.waits
            self._follow_progress(busy or waits)
            busy = busy or waits or not self._leads
            current = None if isinstance(answer, Silence) else self.view
            idle_s = self.judge.idle_s
            if why := self.judge.verdict(current, now, busy=busy, finished=finished or waits):
                return self._end_learner(why)
            if idle_s <= self._hang_s < self.judge.idle_s:
                where = "after its training" if finished else "in a pause or an evaluation"
                text = "the script is idle %s, and is ended when that has lasted %s"
                log_warning("script-idle", text, where, units.duration(BUSY_FACTOR * self._hang_s))

    def _follow_progress(self, is_active: bool) -> None:
        ranks = self._listener.ranks
        if is_active and (ranks.are_closing or not (ranks.finished or ranks.signalled)):
            self._progress += 1
            self._on_progress()
        must_end = ranks.signalled or ranks.first_failure
        if must_end and not self._after_signal.lasts(time.monotonic(), self._progress, self.judge.step_s):
            kill_descendants()

    def _end_learner(self, why: str) -> None:
        self.verdict = Outcome.HUNG
        print(f"diloco launch: the learner hangs: {why}. If it did not, raise --hang-s and --stop-s.", file=sys.stderr)
        for pid in descendants():
            with suppress(OSError):
                if catches(pid, STACKS_SIGNAL):
                    print(f"diloco launch: the stacks of process {pid}:", file=sys.stderr)
                    os.kill(pid, STACKS_SIGNAL)
                    time.sleep(_STACKS_S)
        self._kill(Outcome.HUNG, "the learner is ended")

    def _drain(self, why: str) -> None:
        """Signals torchrun, which passes that on, so that the ranks store what they hold."""
        self.verdict = Outcome.LOST_THE_RUN
        if callable(signal.getsignal(signal.SIGTERM)):
            os.kill(os.getpid(), signal.SIGTERM)
            self._ended.wait(self._grace_s)
        self._kill(Outcome.LOST_THE_RUN, why)

    def _kill(self, verdict: Outcome, why: str) -> None:
        self.verdict = verdict
        print(f"diloco launch: {why}", file=sys.stderr)
        deadline = time.monotonic() + _KILL_S
        while not self._ended.wait(0.1):  # torchrun may not have started the ranks yet
            kill_descendants()
            if time.monotonic() > deadline:
                os._exit(STATUS_OF[verdict])
