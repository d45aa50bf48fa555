"""Closes what is still open when the interpreter ends, learners before syncers, so that native threads are gone before
Python takes itself apart. A forked child closes nothing: the threads are its parent's."""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Protocol
from weakref import WeakSet


class Closeable(Protocol):
    def _close_at_exit(self) -> None: ...


class ClosesInChild(Closeable, Protocol):
    def _after_fork(self) -> None: ...
    def _ask_ranks_to_finish(self, within_s: float) -> bool: ...
    def _holds_other_values(self) -> bool: ...
    def _leave(self, within_s: float) -> None: ...


after_step: Callable[[], None] | None = None  # called by learners at the end of a step
after_close: Callable[[], None] | None = None  # and when they have closed

_learners: WeakSet[ClosesInChild] = WeakSet()
_syncers: WeakSet[Closeable] = WeakSet()
_closing: list[None] = []  # one for each close() that is under way


def close_learner_at_exit(learner: ClosesInChild) -> None:
    _learners.add(learner)


def close_syncer_at_exit(syncer: Closeable) -> None:
    _syncers.add(syncer)


def _after_fork() -> None:
    global after_close
    after_close = None
    for learner in _learners:
        learner._after_fork()
    _learners.clear()
    _syncers.clear()
    _closing.clear()


os.register_at_fork(after_in_child=_after_fork)


@contextmanager
def closing() -> Iterator[None]:
    """Around a learner's close(), which a signal must not cut short."""
    _closing.append(None)
    try:
        yield
    finally:
        _closing.pop()
        if after_close is not None:
            after_close()


def one_is_closing() -> bool:
    return bool(_closing)


def one_holds_other_values() -> bool:
    """Whether a learner's parameters have changed since its last step boundary."""
    return any(learner._holds_other_values() for learner in list(_learners))


def ask_islands_to_finish(within_s: float) -> int:
    """The number of learners that will close at one of their next steps, together with their other ranks."""
    return sum(learner._ask_ranks_to_finish(within_s) for learner in list(_learners))


def close_learners(flush_s: Callable[[], float]) -> None:
    """Closes every open learner, with the rest of its work; `flush_s` says how long the next one may take."""
    for learner in list(_learners):
        with _carefully():
            learner._leave(flush_s())


@atexit.register
def _close_all() -> None:
    for group in (_learners, _syncers):
        for thing in list(group):
            with _carefully():
                thing._close_at_exit()


@contextmanager
def _carefully() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # the exit status must stay what the program made it
        from diloco._errors import logger

        logger.warning("while closing at exit: %s", error)
