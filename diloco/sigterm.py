"""diloco.leave_on_sigterm(): a graceful shutdown for learners whose launcher sends SIGTERM before SIGKILL."""

from __future__ import annotations

import ctypes
import math
import os
import signal
import sys
import threading
import time
import traceback
from contextlib import suppress
from functools import partial
from types import FrameType

from diloco._base import config
from diloco._base.arguments import seconds
from diloco._base.errors import log_warning
from diloco._base.patience import WHILE_PROGRESSING_S
from diloco._checkpoint.run_directory import of_this_learner
from diloco._learner import exit, loader_workers
from diloco.optimizer import in_a_step

DELIVER_S = 15.0  # It is half of the time that a preemption usually leaves.
_GOODBYE_S = 1.0  # for what follows the delivery
_HALT_AFTER_S = 5.0  # Ranks that have not reached a common step by then try to halt in the present one.
_SWAPPED_S = 30.0  # for the next step, if no time limit says how long
_NO_PLACE_TO_HALT = ("diloco._learner", "diloco._model", "diloco.optimizer", "diloco.sigterm", "torch.optim")


def leave_on_sigterm(flush_s: float = 2.0, *, meet_s: float = 10.0) -> None:
    """Makes SIGTERM send the remaining updates of this process's learners before the process ends by that signal.

    Call it once, in the main thread. Without it, SIGTERM ends the process at once, and its unsent updates are lost. The
    handler waits for the current torch call and optimizer step. A second SIGTERM ends the process at once, except in an
    island or under `diloco launch`. The workers of data loaders ignore the signal, and end with the process.

    The ranks of an island first train to a common step, at most two steps later. A signal to one rank is enough, and
    the others then raise `diloco.Drained`. If all have the signal and that takes over five seconds, they give up the
    present step and leave with those before it.

    Args:
        flush_s: The time limit for sending. If other values are swapped into the parameters, the learner waits half of
            it for its next step, and otherwise sends nothing.
        meet_s: The time limit for the ranks of an island to reach their common step.

    Raises:
        RuntimeError: SIGTERM has a handler already. Call `close()` from that handler instead, as the Lightning callback
            does.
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
    loader_workers.shield()
    signal.signal(signal.SIGTERM, _Leave(flush_s, meet_s))


def leave_before_sigkill(flush_s: float, meet_s: float) -> None:
    """Does the same for a rank that its launcher kills in the end, and that may store its state until then."""
    signal.signal(signal.SIGTERM, _Leave(flush_s, meet_s, is_supervised=True))


class _Leave:
    def __init__(self, flush_s: float, meet_s: float, *, is_supervised: bool = False) -> None:
        self._flush_s, self._meet_s, self._is_supervised = flush_s, meet_s, is_supervised
        self._halts_from = math.inf
        self._deadline: float | None = None  # set while the next step is waited for
        self._signal_again = partial(signal.pthread_kill, threading.get_ident(), signal.SIGTERM)
        self._again = threading.Timer(_SWAPPED_S if flush_s == WHILE_PROGRESSING_S else flush_s / 2, self._signal_again)

    def __call__(self, number: int, _: FrameType | None) -> None:
        loader_workers.overlook_deaths()
        if self._is_supervised and self._flush_s == WHILE_PROGRESSING_S:
            threading.Thread(target=_limit_delivery_if_preempted, daemon=True).start()
        islands = exit.ask_islands_to_finish(self._flush_s)
        if islands or exit.any_is_closing():
            signal.signal(number, self._try_to_halt)
            exit.after_close = self._leave_after_the_last_island
            if islands:
                self._halts_from = time.monotonic() + _HALT_AFTER_S
                threading.Thread(target=self._keep_signalling, daemon=True).start()
            else:
                exit.deliver_by = time.monotonic() + self._flush_s
            threading.Thread(target=self._watch, args=[self._meet_s if islands else 0.0], daemon=True).start()
            return
        if self._deadline is None and not in_a_step() and exit.any_has_swapped_weights():
            self._wait_for_a_step()
            return
        # A launched rank may get one signal from Slurm and one from torchrun, and is killed if it takes too long.
        signal.signal(number, (lambda *_: None) if config.launched() else signal.SIG_DFL)
        if in_a_step():  # half-changed weights are nobody's work
            exit.after_step = self._leave
        else:
            exit.note_halt()
            self._leave()

    def _keep_signalling(self) -> None:
        """Interrupts the main thread at each full second, which the hosts of an island reach together."""
        time.sleep(_HALT_AFTER_S)
        while not exit.any_is_closing():
            self._signal_again()
            time.sleep(1 - time.time() % 1)

    def _try_to_halt(self, _: int, frame: FrameType | None) -> None:
        modules = (one.f_globals.get("__name__", "") for one, _ in traceback.walk_stack(frame))
        if time.monotonic() < self._halts_from or any(name.startswith(_NO_PLACE_TO_HALT) for name in modules):
            return
        with suppress(RuntimeError):  # The job's store may have ended with another host.
            if exit.halt_islands():
                exit.note_halt()
                self._leave()

    def _wait_for_a_step(self) -> None:
        """Puts off leaving until the next step.

        After a step the parameters are trained weights again. If none comes in time, the signal is repeated.
        """
        self._deadline = time.monotonic() + self._flush_s
        exit.after_step = exit.after_close = self._leave
        self._again.start()

    def _leave_after_the_last_island(self) -> None:
        if exit.ask_islands_to_finish(self._flush_s):
            return
        exit.after_close = None
        if isinstance(error := sys.exc_info()[1], Exception):  # the process ends before Python would print it
            log_warning("error-at-exit", "after SIGTERM training ended with an error", exc_info=error)
        self._leave()

    def _watch(self, meet_s: float) -> None:
        """Keeps the stated time, whatever the main thread does."""
        time.sleep(meet_s)
        if exit.ask_islands_to_finish(self._flush_s):
            advice = "raise --stop-s" if self._is_supervised else "choose a meet_s longer than two steps"
            why = f"the ranks have not reached a common step in {meet_s:g} s; {advice}"
        elif self._is_supervised:
            return
        else:
            time.sleep(self._flush_s + _GOODBYE_S)
            why = f"closing takes longer than flush_s = {self._flush_s:g}"
        log_warning("work-not-delivered", "leave_on_sigterm(): work that is not delivered is lost: %s", why)
        _end_by_sigterm()

    def _leave(self) -> None:
        self._again.cancel()
        exit.after_close = None
        deadline = self._deadline or time.monotonic() + self._flush_s
        has_limit = self._flush_s != WHILE_PROGRESSING_S
        exit.close_learners(lambda: max(0.0, deadline - time.monotonic()) if has_limit else self._flush_s)
        _end_by_sigterm()


def _limit_delivery_if_preempted() -> None:
    """Ends a delivery that has no time limit if the launcher has got SIGTERM too, so that the state is stored."""
    time.sleep(DELIVER_S)
    if (run := of_this_learner()) and run.of_site.sigterm_file.exists():
        exit.deliver_by = time.monotonic()


def _after_fork() -> None:
    """Restores the default handler in a forked child.

    Python's handlers wait for a native call to return, so a child such as a pool's worker might never end.
    """
    if isinstance(handler := signal.getsignal(signal.SIGTERM), _Leave):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        exit.after_open = partial(_handle_again, handler)


os.register_at_fork(after_in_child=_after_fork)


def sigterm_is_free() -> bool:
    """Returns whether this thread can set a handler without replacing one."""
    return threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def _handle_again(handler: _Leave) -> None:
    if sigterm_is_free():
        signal.signal(signal.SIGTERM, handler)


def _end_by_sigterm() -> None:
    loader_workers.end()
    ctypes.pythonapi.PyOS_setsig(signal.SIGTERM, None)  # SIG_DFL; signal.signal() is for the main thread only
    os.kill(os.getpid(), signal.SIGTERM)
