"""Lets Ctrl-C end a wait inside the native module, which does not look at Python's signals."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TypeVar

_T = TypeVar("_T")
_SLICE_S = 0.1  # a signal that is delivered to another thread does not end a wait, so waits are short


def started(call: Callable[[], _T]) -> Future[_T]:
    """Runs `call` on a thread that does not keep the process alive."""
    future: Future[_T] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="diloco-request", daemon=True).start()
    return future


def result_of(future: Future[_T]) -> _T:
    while not future.done():
        wait([future], _SLICE_S)
    return future.result()


def interruptible(call: Callable[[], _T]) -> _T:
    """Runs `call` so that Ctrl-C can end the wait.

    After an interrupt the call runs on to its own timeout, and its result is dropped.
    """
    return result_of(started(call))
