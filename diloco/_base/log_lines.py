"""The one handler that prints the logger `diloco` to stderr."""

from __future__ import annotations

import logging
import sys

from diloco._base.errors import logger


class _Line(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        text = record.getMessage().replace("\n", " ")
        who = "" if text.startswith("[") else "[-] "
        return f"{self.formatTime(record, '%H:%M:%S')} diloco {record.levelname} {who}{text}"


def print_lines(level: int) -> None:
    handler = next((one for one in logger.handlers if isinstance(one.formatter, _Line)), None)
    if handler is None:
        handler = logging.StreamHandler(sys.stderr)
        handler.setFormatter(_Line())
        logger.addHandler(handler)
    handler.setLevel(level)
