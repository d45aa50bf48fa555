"""Words for error messages and notices: every one says what was expected, what came, and what to do."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import TypeVar

from diloco._base.rank_reports import Event, report

_T = TypeVar("_T")

logger = logging.getLogger("diloco")
Warn = Callable[[str, str], None]  # It takes a code and a text.
THREE_LINES = """\
    import diloco
    optimizer = diloco.DiLoCoOptimizer(optimizer, model)
    for step in optimizer.steps(STEPS):  # or, with a DataLoader: for epoch in optimizer.epochs(EPOCHS, loader):
See docs/guides/training.md"""


class Advised(str):
    """A message with advice that only a program which calls diloco's Python interface can follow.

    It reads as `statement + api_advice + ending`, so the advice begins with its own punctuation.
    """

    statement: str
    api_advice: str
    ending: str

    def __new__(cls, statement: str, api_advice: str = "", ending: str = "") -> Advised:
        message = super().__new__(cls, statement + api_advice + ending)
        message.statement, message.api_advice, message.ending = statement, api_advice, ending
        return message


def without_api_advice(value: _T) -> _T | str:
    """Returns a message for a reader who cannot pass diloco any argument. Other values stay as they are."""
    return value.statement + value.ending if isinstance(value, Advised) else value


def coded(code: str, text: str) -> str:
    if isinstance(text, Advised):
        return Advised(text.statement, text.api_advice, coded(code, text.ending))
    return f"{text} [{code}]"


def log_warning(code: str, text: str, *values: object, exc_info: BaseException | None = None) -> None:
    """Logs `text % values`, followed by its code from csrc/diloco/base/codes.cpp."""
    logger.warning(coded(code, text), *values, exc_info=exc_info, stacklevel=2)


def code_of(error: BaseException) -> str:
    """Returns the code of a refusal or of a failed request, or "" if the error has none."""
    return str(getattr(error, "code", ""))


def with_code(code: str, error: Exception) -> Exception:
    vars(error)["code"] = code
    return error


def refused(code: str, text: str) -> Exception:
    """Returns the ValueError with which a learner refuses to go on, and tells a launcher to end the launch."""
    report(Event.SCRIPT_REFUSED)
    return with_code(code, ValueError(coded(code, text)))


def refused_script(text: str, code: str = "refused-loop") -> Exception:
    """Returns the refusal of a script whose loop would give a wrong model. It shows the lines that are right."""
    return refused(code, Advised(f"{text}.", f" These lines take care of it:\n{THREE_LINES}"))


def counted(count: int, one: str, several: str = "") -> str:
    """Formats a count, as in "1 round" and "2 rounds".

    Give `several` where adding an "s" is not enough, as with a verb.
    """
    return f"{count:,} {one if count == 1 else several or one + 's'}"


def name_list(names: Iterable[str], most: int = 5) -> str:
    """Returns the first few names, quoted, and how many more there are."""
    every = list(names)
    text = ", ".join(f"'{name}'" for name in every[:most])
    return text if len(every) <= most else f"{text} and {len(every) - most} more"
