"""The console that every command prints with."""

from __future__ import annotations

from typing import Any

from rich.console import Console

MARK = "[diloco] "  # before the lines of a launch, which stand among those of its script


class LiteralConsole(Console):
    """Prints text as it is, also in tables. rich would read the learner id `a[/x]` as markup, and `:x:` as an emoji."""

    def __init__(self, **options: Any) -> None:
        super().__init__(markup=False, emoji=False, highlight=False, **options)
