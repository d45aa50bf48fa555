"""One log line format for everything: HH:MM:SS diloco LEVEL [who] text."""

from __future__ import annotations

import logging

from diloco._base.log_lines import print_lines


def log_to_stderr(level: str | int = "INFO") -> None:
    """Prints the logger `diloco` to stderr, as `HH:MM:SS diloco LEVEL [source] text`."""
    logger = logging.getLogger("diloco")
    logger.setLevel(level.upper() if isinstance(level, str) else level)
    print_lines(logging.NOTSET)
    logger.propagate = False
