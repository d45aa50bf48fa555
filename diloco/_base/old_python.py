"""What Python 3.10 lacks."""

from __future__ import annotations

import enum
import sys

_DROP_WORKING_DIRECTORY = "import sys; sys.path[:] = filter(None, sys.path)"
_RUN_MODULE = "import runpy; runpy._run_module_as_main(sys.argv.pop(1))"


class StrEnum(str, enum.Enum):
    __str__ = str.__str__

    @staticmethod
    def _generate_next_value_(name: str, start: int, count: int, last_values: list[str]) -> str:
        return name.lower()


def add_note(error: BaseException, note: str) -> None:
    """Adds a line to what Python prints about an error. Python 3.10 prints no notes, so there it joins the message."""
    if sys.version_info >= (3, 11):
        error.add_note(note)
    else:
        error.args = (f"{error}\n{note}",)


def code_command(code: str, python: str = sys.executable) -> list[str]:
    """Returns `python -P -c CODE`, in which no file of the working directory can take the place of a module."""
    return [python, "-c", f"{_DROP_WORKING_DIRECTORY}; {code}"]


def module_command(python: str = sys.executable) -> list[str]:
    """Returns `python -P -m`. The version of another Python than this one, such as that of a pod, is not known."""
    if sys.version_info >= (3, 11) and python == sys.executable:
        return [python, "-P", "-m"]
    return code_command(_RUN_MODULE, python)
