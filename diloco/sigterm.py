"""diloco.leave_on_sigterm(): a polite end for learners whose launcher says SIGTERM first and SIGKILL later."""

from __future__ import annotations

import os
import signal
import threading
import time
from types import FrameType

from diloco import _exit
from diloco._errors import logger
from diloco.optimizer import in_a_step


def leave_on_sigterm(flush_s: float = 2.0, *, meet_s: float = 10.0) -> None:
    """From now on SIGTERM ends the open learners of this process in good order: the work that is not merged yet is
    delivered, in at most `flush_s` seconds together, the learners say goodbye, and then the process ends as SIGTERM
    does. A second SIGTERM ends it at once. What does not arrive in time is lost, and counted.

    The ranks of an island first train on to a common step, at most the second from now, and have `meet_s` seconds for
    that; then the process ends without delivering. One rank's signal is enough: the others raise `diloco.Drained`.

    Without this call SIGTERM is left alone: the process is gone without a goodbye, the syncer sees the connection
    break, and what was not delivered whole is lost. For programs; call it once, in the main thread. The handler runs
    as soon as the main thread is back from the torch call it is in.

    Raises RuntimeError if SIGTERM has a handler already, as under Lightning, whose callback closes by itself: call
    close() from that handler, or from what it starts.
    """
    if threading.current_thread() is not threading.main_thread():
        raise RuntimeError("leave_on_sigterm(): expected to be called in the main thread, where signals are handled")
    present = signal.getsignal(signal.SIGTERM)
    if present is not signal.SIG_DFL and not isinstance(present, _Leave):
        raise RuntimeError(
            f"leave_on_sigterm(): SIGTERM has a handler already ({present!r}); expected none. Call close() of the "
            "DiLoCoOptimizer from that handler instead"
        )
    signal.signal(signal.SIGTERM, _Leave(float(flush_s), float(meet_s)))


class _Leave:
    def __init__(self, flush_s: float, meet_s: float) -> None:
        self._flush_s, self._meet_s = flush_s, meet_s

    def __call__(self, number: int, _: FrameType | None) -> None:
        signal.signal(number, signal.SIG_DFL)
        if _exit.ask_islands_to_finish(self._flush_s):
            _exit.after_close = self._leave_after_the_last_island
            threading.Thread(target=self._watch_islands, name="diloco SIGTERM", daemon=True).start()
        elif in_a_step():  # half-changed weights are nobody's work
            _exit.after_step = self._leave
        else:
            self._leave()

    def _leave_after_the_last_island(self) -> None:
        if not _exit.ask_islands_to_finish(self._flush_s):
            _exit.after_close = None
            self._leave()

    def _watch_islands(self) -> None:
        time.sleep(self._meet_s)
        if _exit.ask_islands_to_finish(self._flush_s):
            logger.warning(
                "SIGTERM: the ranks have not reached a common step in %g s, so the work that is not merged is lost; "
                "give leave_on_sigterm() a meet_s longer than two steps",
                self._meet_s,
            )
            os.kill(os.getpid(), signal.SIGTERM)

    def _leave(self) -> None:
        deadline = time.monotonic() + self._flush_s
        _exit.close_learners(lambda: max(0.0, deadline - time.monotonic()))
        os.kill(os.getpid(), signal.SIGTERM)
