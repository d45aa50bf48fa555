"""Words for error messages and notices: every one says what was expected, what came, and what to do."""

from __future__ import annotations

import logging
from collections.abc import Iterable

logger = logging.getLogger("diloco")


def counted(count: int, one: str, several: str = "") -> str:
    """Such as "1 round" and "2 rounds". Give `several` where adding an "s" is not enough, as with a verb."""
    return f"{count:,} {one if count == 1 else several or one + 's'}"


def name_list(names: Iterable[str], most: int = 5) -> str:
    """The first few names, quoted, and how many more there are."""
    every = list(names)
    text = ", ".join(f"'{name}'" for name in every[:most])
    return text if len(every) <= most else f"{text} and {len(every) - most} more"
