"""The time that a learner takes from its training thread."""

from __future__ import annotations

import time
from collections import deque
from typing import Any

from diloco._learner.parts.goodput import goodput, lost_share

_CALLS_KEPT = 1 << 16


class Timing:
    # A finalizer may ask for stats() when the interpreter has taken this module apart already.
    _terms, _share = staticmethod(goodput), staticmethod(lost_share)

    def __init__(self) -> None:
        self._began = time.perf_counter()
        self._ended: float | None = None
        self._calls: deque[float] = deque(maxlen=_CALLS_KEPT)
        self.blocked_s = self._longest_s = 0.0
        self._blocked_calls = 0
        self._joining_s = self._catching_up_s = self._closing_s = 0.0
        self._waited_closing_s = 0.0  # the part of the native learner's waits that _closing_s has, too

    def called(self, took_s: float) -> None:
        self._calls.append(took_s)
        self.blocked_s += took_s
        self._blocked_calls += 1
        self._longest_s = max(self._longest_s, took_s)

    def joined(self, since: float | None = None) -> None:
        now = time.perf_counter()
        self._joining_s, self._catching_up_s = now - (since or self._began), now - self._began
        self.called(self._joining_s)

    def recovered(self, took_s: float) -> None:
        self._catching_up_s += took_s

    def closed(self, since: float, waited_s: float) -> None:
        self.delivered(since, waited_s)
        self._ended = time.perf_counter()

    def delivered(self, since: float, waited_s: float) -> None:
        self._closing_s += time.perf_counter() - since
        self._waited_closing_s += waited_s

    def take_calls(self) -> list[float]:
        calls = list(self._calls)
        self._calls.clear()
        return calls

    def stats(self, native: dict[str, Any], waited_s: float) -> dict[str, Any]:
        return {
            "blocked_s": self.blocked_s,
            "blocked_longest_s": self._longest_s,
            "blocked_calls": self._blocked_calls,
            "goodput": self._terms(
                wall_s=(self._ended or time.perf_counter()) - self._began,
                catching_up_s=self._catching_up_s,
                boundaries_s=self.blocked_s - self._joining_s,
                hold_s=waited_s - self._waited_closing_s,
                closing_s=self._closing_s,
                lost=self._share(native),
            ),
        }
