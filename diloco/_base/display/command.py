"""What all commands do alike: messages, exit statuses, progress lines and signals."""

from __future__ import annotations

import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import Any, ParamSpec

from diloco._base.display.units import duration

PROGRESS_S = 10.0
_P = ParamSpec("_P")
ends_the_process = threading.Event()  # It is not set in a program that calls a command and goes on afterwards.


class CommandError(Exception):
    """Ends a command. `status` is the exit status: 2 for what was typed, 1 for trouble."""

    def __init__(self, text: str, status: int = 2) -> None:
        super().__init__(text)
        self.status = status


def say(verb: str, text: object) -> None:
    print(f"diloco {verb}: {text}", file=sys.stderr, flush=True)


def exits(verb: str, statuses: Mapping[type[Exception], int] = {}) -> Callable[[Callable[_P, int]], Callable[_P, int]]:
    """Turns Ctrl-C, a CommandError and the errors in `statuses` into one line on stderr and a returned exit status."""

    def decorate(command: Callable[_P, int]) -> Callable[_P, int]:
        @wraps(command)
        def run(*args: _P.args, **kwargs: _P.kwargs) -> int:
            try:
                return command(*args, **kwargs)
            except BrokenPipeError:  # as after `| head`, which typer ends quietly
                raise
            except KeyboardInterrupt:
                say(verb, "interrupted")
                return 130
            except CommandError as error:
                say(verb, error)
                return error.status
            except tuple(statuses) as error:
                say(verb, error)
                return next(status for kind, status in statuses.items() if isinstance(error, kind))

        return run

    return decorate


def settings_from(option: str, pairs: Iterable[str]) -> dict[str, str]:
    settings = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals:
            raise CommandError(f"{option}: expected NAME=VALUE, for example min_quorum=2; got '{pair}'")
        settings[name.strip().replace("-", "_")] = value.strip()
    return settings


class ProgressLine:
    """Prints a line with the time left every PROGRESS_S."""

    def __init__(self, total: float) -> None:
        self._total = total
        self._began = self._told = time.monotonic()

    def at(self, done: float, text: str) -> None:
        now = time.monotonic()
        if now - self._told > PROGRESS_S and 0 < done < self._total:
            self._told = now
            left_s = (now - self._began) * (self._total - done) / done
            print(f"{text}, {duration(left_s)} left", file=sys.stderr, flush=True)


@contextmanager
def handling(handler: Any, *numbers: signal.Signals, decides_status: bool = False) -> Iterator[None]:
    """Gives these signals this handler within the block. Only the main thread can set one.

    After a block that `decides_status`, a process that ends with its command ignores them, and so keeps that status.
    """
    in_main = threading.current_thread() is threading.main_thread()
    before = {number: signal.signal(number, handler) for number in numbers if in_main}
    try:
        yield
    finally:
        for number, earlier in before.items():
            signal.signal(number, signal.SIG_IGN if decides_status and ends_the_process.is_set() else earlier)
