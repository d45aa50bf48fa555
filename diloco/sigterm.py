"""diloco.leave_on_sigterm(): a polite end for learners whose launcher says SIGTERM first and SIGKILL later."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import threading
import time
from types import FrameType

from diloco import config
from diloco._arguments import seconds
from diloco._errors import logger
from diloco._learner import exit
from diloco.optimizer import in_a_step

_GOODBYE_S = 1.0  # for what follows the delivery


def leave_on_sigterm(flush_s: float = 2.0, *, meet_s: float = 10.0) -> None:
    """From now on SIGTERM ends the open learners of this process in good order: the work that is not merged yet is
    delivered, in at most `flush_s` seconds together, the learners say goodbye, and then the process ends as SIGTERM
    does. A second SIGTERM ends it at once, except under `diloco launch`. What does not arrive in time is lost, and
    counted. If other values have been swapped into the parameters, the next step has half of `flush_s` to come; without
    it the work since the last contribution is not delivered.

    The ranks of an island first train on to a common step, at most the second from now, and have `meet_s` seconds for
    that; then the process ends without delivering. One rank's signal is enough: the others raise `diloco.Drained`.
    Further SIGTERMs change nothing then, as a rank may get one from the scheduler and one from torchrun.

    Without this call SIGTERM is left alone: the process is gone without a goodbye, the syncer sees the connection
    break, and what was not delivered whole is lost. For programs; call it once, in the main thread. The handler runs
    as soon as the main thread is back from the torch call it is in.

    Raises RuntimeError if SIGTERM has a handler already, as under Lightning, whose callback closes by itself: call
    close() from that handler, or from what it starts.
    """
    flush_s, meet_s = seconds("flush_s", flush_s), seconds("meet_s", meet_s)
    if threading.current_thread() is not threading.main_thread():
        raise RuntimeError("leave_on_sigterm(): expected to be called in the main thread, where signals are handled")
    present = signal.getsignal(signal.SIGTERM)
    if present is not signal.SIG_DFL and not isinstance(present, _Leave):
        raise RuntimeError(
            f"leave_on_sigterm(): SIGTERM has a handler already ({present!r}); expected none. Call close() of the "
            "DiLoCoOptimizer from that handler instead"
        )
    signal.signal(signal.SIGTERM, _Leave(flush_s, meet_s))


class _Leave:
    def __init__(self, flush_s: float, meet_s: float) -> None:
        self._flush_s, self._meet_s = flush_s, meet_s
        self._deadline: float | None = None  # set while the next step is waited for
        self._again = threading.Timer(flush_s / 2, signal.pthread_kill, [threading.get_ident(), signal.SIGTERM])

    def __call__(self, number: int, _: FrameType | None) -> None:
        islands = exit.ask_islands_to_finish(self._flush_s)
        if islands or exit.one_is_closing():
            signal.signal(number, lambda *_: None)
            exit.after_close = self._leave_after_the_last_island
            threading.Thread(target=self._watch, args=[self._meet_s if islands else 0.0], daemon=True).start()
            return
        if self._deadline is None and not in_a_step() and exit.one_holds_other_values():
            self._wait_for_a_step()
            return
        # A launched rank may get one signal from Slurm and one from torchrun, and is killed if it takes too long.
        signal.signal(number, (lambda *_: None) if config.launched() else signal.SIG_DFL)
        if in_a_step():  # half-changed weights are nobody's work
            exit.after_step = self._leave
        else:
            self._leave()

    def _wait_for_a_step(self) -> None:
        """After a step the parameters are trained weights again. If none comes in time, the signal is repeated."""
        self._deadline = time.monotonic() + self._flush_s
        exit.after_step = exit.after_close = self._leave
        self._again.start()

    def _leave_after_the_last_island(self) -> None:
        if exit.ask_islands_to_finish(self._flush_s):
            return
        exit.after_close = None
        if isinstance(error := sys.exc_info()[1], Exception):  # the process ends before Python would print it
            logger.warning("after SIGTERM training ended with an error", exc_info=error)
        self._leave()

    def _watch(self, meet_s: float) -> None:
        """Keeps the stated time, whatever the main thread does."""
        time.sleep(meet_s)
        if exit.ask_islands_to_finish(self._flush_s):
            why = f"the ranks have not reached a common step in {meet_s:g} s; choose a meet_s longer than two steps"
        else:
            time.sleep(self._flush_s + _GOODBYE_S)
            why = f"closing takes longer than flush_s = {self._flush_s:g}"
        logger.warning("leave_on_sigterm(): work that is not delivered is lost: %s", why)
        _end_by_sigterm()

    def _leave(self) -> None:
        self._again.cancel()
        exit.after_close = None
        deadline = self._deadline or time.monotonic() + self._flush_s
        exit.close_learners(lambda: max(0.0, deadline - time.monotonic()))
        _end_by_sigterm()


def _end_by_sigterm() -> None:
    ctypes.pythonapi.PyOS_setsig(signal.SIGTERM, None)  # SIG_DFL; signal.signal() is for the main thread only
    os.kill(os.getpid(), signal.SIGTERM)
