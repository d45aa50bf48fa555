"""The console that every command prints with, and the screen on which a command shows a running job."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

from rich.console import Console, RenderableType
from rich.live import Live


class LiteralConsole(Console):
    """Prints text as it is, also in tables. rich would read the learner id `a[/x]` as markup, and `:x:` as an emoji."""

    def __init__(self, **options: Any) -> None:
        super().__init__(markup=False, emoji=False, highlight=False, **options)


class StatusScreen:
    """Shows a changing status: as a picture that is redrawn in place on a terminal, and as plain lines in a log.

    Args:
        console: Where the status appears.
        line_every_s: The time between two lines while the state stays the same.
        transient: Whether close() erases the picture.
    """

    def __init__(self, console: Console, line_every_s: float, *, transient: bool = True) -> None:
        self._console, self.is_live = console, console.is_interactive
        self._live = Live(console=console, auto_refresh=False, transient=transient)
        self._every_s = 0.0 if self.is_live else line_every_s
        self._due_at = -math.inf
        self._state: object = None

    def say(self, text: str) -> None:
        """Prints a line that stays, above the picture."""
        self._console.print(text, soft_wrap=True)

    def show(self, picture: Callable[[], RenderableType], line: Callable[[], str], state: object = None) -> None:
        """Shows the picture or the line, if one is due or `state` has changed since the last call."""
        now = time.monotonic()
        if now < self._due_at and state == self._state:
            return
        self._due_at, self._state = now + self._every_s, state
        if self.is_live:
            self._live.start()
            self._live.update(picture(), refresh=True)
        else:
            self.say(line())

    def close(self) -> None:
        """Ends the redrawing. A later show() begins it again."""
        self._live.stop()
