"""The signals that stop a run, counted instead of raised."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from diloco._base.display.command import handling

_ECHO_S = 1.0  # A SIGTERM that comes this soon after a signal is the same request, as from a shell or `timeout`.


@contextmanager
def counted_signals(sigterm_file: Path | None = None, *, by_scheduler: bool = False) -> Iterator[list[int]]:
    """Yields a list that gains the number of each signal that stops the launch or insists on that.

    SIGHUP never insists, and stays ignored under nohup. Neither does SIGTERM `by_scheduler`, which announces its kill
    twice and leaves time to save after the second. SIGTERM also makes `sigterm_file`, which tells the learners that a
    kill may follow.
    """
    received: list[int] = []
    counted_at = 0.0
    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        numbers.append(signal.SIGHUP)

    def count(number: int, _: object) -> None:
        nonlocal counted_at
        insists = number == signal.SIGTERM and not by_scheduler and time.monotonic() > counted_at + _ECHO_S
        if number == signal.SIGINT or insists or not received:
            received.append(number)
            counted_at = time.monotonic()
        if number == signal.SIGTERM and sigterm_file:
            with suppress(OSError):
                sigterm_file.touch()

    with handling(count, *numbers, decides_status=True):
        yield received
