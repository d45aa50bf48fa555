"""Shows a long wait: what it is for, how many bytes are done, and how much time is left."""

from __future__ import annotations

import time
from collections.abc import Callable

from diloco._base.display import units

_FIRST_S, _EVERY_S = 10.0, 30.0


class WaitLine:
    """Says a line once the wait has lasted for ten seconds, and then every half minute."""

    def __init__(self, what: str, say: Callable[[str], None]) -> None:
        self._what, self._say = what, say
        self._began = self._idle_until = time.monotonic()
        self._due_at = self._began + _FIRST_S

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at

    def show(self, done: float = 0, total: float = 0, what: str = "") -> None:
        """Says the line if it is due. The bytes count from the start of the wait, and `total` may be an estimate.

        `what` names the subject of this one line, if it is not the usual one.
        """
        if not self.is_due:
            return
        now = time.monotonic()
        self._due_at, waited_s = now + _EVERY_S, now - self._began
        if not done:
            self._idle_until = now
        amount = f"{units.size(done)} of about {units.size(total)}" if done < total else units.size(done)
        if total / 200 < done < total:  # The first few bytes say nothing about the rate.
            state = f"{amount}, {units.duration((now - self._idle_until) * (total - done) / done)} left"
        else:
            state = f"{amount} in " * bool(done or total) + f"{units.duration(waited_s)} so far"
        self._say(f"waiting for {what or self._what}: {state}")
