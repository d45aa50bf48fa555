"""Closes what is still open when the interpreter ends, learners before syncers, so that native threads are gone before
Python takes itself apart. A forked child closes nothing: the threads are its parent's."""

from __future__ import annotations

import atexit
import math
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Protocol
from weakref import WeakSet

from diloco._base.errors import log_warning


class Stoppable(Protocol):
    def stop(self, shutdown_s: float | None = None) -> object: ...


class OpenLearner(Protocol):
    def close_at_exit(self) -> None: ...
    def after_fork(self) -> None: ...
    def ask_ranks_to_finish(self, within_s: float) -> bool: ...
    def halt_ranks(self) -> bool: ...
    def note_halt(self) -> None: ...
    def has_swapped_weights(self) -> bool: ...
    def leave(self, within_s: float) -> None: ...


after_step: Callable[[], None] | None = None  # called by learners at the end of a step
after_close: Callable[[], None] | None = None  # and when they have closed
after_open: Callable[[], None] | None = None  # and when they are made
deliver_by = math.inf  # After SIGTERM, a delivery that was under way leaves the rest of the time to the stored state.

_learners: WeakSet[OpenLearner] = WeakSet()
_syncers: WeakSet[Stoppable] = WeakSet()
_closing: list[None] = []  # one for each close() that is under way


def close_learner_at_exit(learner: OpenLearner) -> None:
    _learners.add(learner)
    if after_open is not None:
        after_open()


def close_syncer_at_exit(syncer: Stoppable) -> None:
    _syncers.add(syncer)


def _after_fork() -> None:
    global after_close
    after_close = None
    for learner in _learners:
        learner.after_fork()
    _learners.clear()
    _syncers.clear()
    _closing.clear()


os.register_at_fork(after_in_child=_after_fork)


@contextmanager
def closing() -> Iterator[None]:
    """Marks a learner's close() as under way, so that a signal does not cut it short."""
    _closing.append(None)
    try:
        yield
    finally:
        _closing.pop()
        if after_close is not None:
            after_close()


def any_is_closing() -> bool:
    return bool(_closing)


def any_has_swapped_weights() -> bool:
    """Returns whether a learner's parameters have changed since its last step boundary."""
    return any(learner.has_swapped_weights() for learner in list(_learners))


def ask_islands_to_finish(within_s: float) -> int:
    """Asks each island to close at one of its next steps, and returns how many will."""
    return sum(learner.ask_ranks_to_finish(within_s) for learner in list(_learners))


def halt_islands() -> bool:
    """Returns whether the ranks of all islands have halted after the same step, and must now close."""
    return all(learner.halt_ranks() for learner in list(_learners))


def note_halt() -> None:
    """Lets each learner say that it gives up the step under way."""
    for learner in list(_learners):
        with _carefully():
            learner.note_halt()


def close_learners(flush_s: Callable[[], float]) -> None:
    """Closes every open learner, with the rest of its work; `flush_s` says how long the next one may take."""
    for learner in list(_learners):
        with _carefully():
            learner.leave(flush_s())


@atexit.register
def _close_all() -> None:
    for learner in list(_learners):
        with _carefully():
            learner.close_at_exit()
    for syncer in list(_syncers):
        with _carefully():
            syncer.stop(0.0)


@contextmanager
def _carefully() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # the exit status must stay what the program made it
        log_warning("error-at-exit", "while closing at exit: %s", error)
