"""The signals that stop a run, counted instead of raised."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from diloco._base.display.command import handling


@contextmanager
def counted_signals(sigterm_file: Path | None = None) -> Iterator[list[int]]:
    """Yields a list that gains the number of each signal. SIGHUP stays ignored under nohup.

    SIGTERM also makes `sigterm_file`, which tells the learners that a kill may follow.
    """
    received: list[int] = []
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        numbers.append(signal.SIGHUP)

    def count(number: int, _: object) -> None:
        if number == signal.SIGINT or not received:  # only a user insists; schedulers and shells repeat themselves
            received.append(number)
        if number == signal.SIGTERM and sigterm_file:
            with suppress(OSError):
                sigterm_file.touch()

    with handling(count, *numbers, decides_status=True):
        yield received
