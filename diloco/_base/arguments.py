"""Checks of the public functions' arguments, made before anything reaches the native module."""

from __future__ import annotations

import math
import operator
import os
from typing import Any

_LONGEST_S = 2e6  # about 23 days; an infinite wait becomes this, which still fits 32 bits as milliseconds


def seconds(name: str, value: Any, *, zero: bool = True) -> float:
    """Checks and returns a duration of at least 0 s, or of more than 0 s without `zero`."""
    expected = f"{name}: expected {'at least' if zero else 'more than'} 0 s, got {value!r}"
    if isinstance(value, bool):
        raise TypeError(expected)
    try:
        duration = float(value)
    except (TypeError, ValueError):
        raise TypeError(expected) from None
    if math.isnan(duration) or duration < 0 or (duration == 0 and not zero):
        raise ValueError(expected)
    return min(duration, _LONGEST_S)


def whole_number(name: str, value: Any, least: int, most: int) -> int:
    expected = f"{name}: expected a whole number from {least} to {most}, got {value!r}"
    try:
        number = operator.index(value)
    except TypeError:
        raise TypeError(expected) from None
    if not least <= number <= most:
        raise ValueError(expected)
    return number


def text(name: str, value: Any, example: str = "") -> str:
    expected = f"{name}: expected text" + (f' like "{example}"' if example else "") + f", got {value!r}"
    if not isinstance(value, str | bytes):
        raise TypeError(expected)
    try:
        return (value.encode() if isinstance(value, str) else value).decode()
    except UnicodeError:
        raise ValueError(f"{expected}, which is not valid UTF-8") from None


def address(name: str, value: Any) -> str:
    return text(name, value, "127.0.0.1:29400")


def path(name: str, value: Any, default: str = "") -> str:
    """Checks a path and returns it as text, or returns `default` for None."""
    if value is None:
        return default
    if not isinstance(value, str | bytes | os.PathLike):
        raise TypeError(f"{name}: expected a path, got {value!r}")
    return text(name, os.fspath(value))


def flag(name: str, value: Any) -> bool:
    if value not in (True, False, None):
        raise TypeError(f"{name}: expected True or False, got {value!r}")
    return bool(value)


def token_count(tokens: Any) -> int:
    try:
        count = int(tokens)
        if count == tokens and 0 <= count < 1 << 63:
            return count
    except (TypeError, ValueError, OverflowError):
        pass
    raise ValueError(f"expected a whole number of tokens, at least 0, got {tokens!r}")


def index_and_count(name: str, value: Any) -> tuple[int, int]:
    try:
        index, total = map(operator.index, value)
        if 0 <= index < total:
            return index, total
    except (TypeError, ValueError):
        pass
    raise ValueError(f"{name}: expected (index, count) with 0 <= index < count, such as (0, 2); got {value!r}")
