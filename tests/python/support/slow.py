"""Which Python tests belong to the slow suite, as tests/suites.toml names them."""

import re
from pathlib import Path

import tomli

SLOW: dict[str, list[str]] = tomli.loads((Path(__file__).parents[2] / "suites.toml").read_text())["slow"]["python"]


def selects(entry: str, test: str) -> bool:
    """Whether `words` or `words[expression]` selects the test that pytest calls `function` or `function[id]`."""
    words, _, expression = entry.removesuffix("]").partition("[")
    function, _, case = test.removesuffix("]").partition("[")
    return words in function and bool(re.fullmatch(expression or ".*", case))


def is_slow(file: Path, test: str) -> bool:
    return any(selects(entry, test) for entry in SLOW.get(file.stem, ()))
