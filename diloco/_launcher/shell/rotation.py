"""Bounds a text log that other processes append to."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

MOST_BYTES = 16 << 20


def rotate(log: Path) -> bool:
    """Whether it was too large, and has been emptied. Its last MOST_BYTES replace NAME.log.1.

    Its writers keep it open, so it is truncated in place. A line that arrives in that instant is lost."""
    with suppress(OSError):
        if log.stat().st_size > MOST_BYTES:
            with log.open("r+b", buffering=0) as file:
                file.seek(-MOST_BYTES, os.SEEK_END)
                older, meanwhile = file.read(MOST_BYTES), file.read(1 << 16)
                file.truncate(0)
            with suppress(OSError):  # the disk may be full
                older_part(log).write_bytes((older + meanwhile)[-MOST_BYTES:])
            return True
    return False


def older_part(log: Path) -> Path:
    return log.with_name(f"{log.name}.1")
