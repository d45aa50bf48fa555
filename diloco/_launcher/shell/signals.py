"""The signals that stop a run, counted instead of raised."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager

from diloco._base.display.command import handling


@contextmanager
def counted_signals() -> Iterator[list[int]]:
    """Yields a list that gains the number of each signal. SIGHUP stays ignored under nohup."""
    received: list[int] = []
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        numbers.append(signal.SIGHUP)

    def count(number: int, _: object) -> None:
        if number == signal.SIGINT or not received:  # only a user insists; schedulers and shells repeat themselves
            received.append(number)

    with handling(count, *numbers, decides_status=True):
        yield received
