"""Acts when a script has left its loop early. Python tells an iterator neither why, nor lets it raise an exception."""

from __future__ import annotations

import dis
import inspect
import sys
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any


def has_left_by_break() -> bool:
    """Returns whether `break` or `return` is closing the calling generator. Their instruction drops an iterator."""
    return any(_instruction(frame) in ("POP_TOP", "POP_ITER") for frame in _frames_of_script()[:1])


def before_next_line(action: Callable[[], None]) -> None:
    """Calls `action` when the script goes on after the loop, and not while it is handling an exception from there."""
    by_break, tracer = has_left_by_break(), sys.gettrace()
    frames = {frame: frame.f_trace for frame in _frames_of_script()}

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if not by_break and (event != "line" or sys.exc_info()[1] or _instruction(frame) == "PUSH_EXC_INFO"):
            return trace
        sys.settrace(tracer)
        for one, its_tracer in frames.items():
            one.f_trace = its_tracer
        return action()

    for frame in frames:
        frame.f_trace = trace
    sys.settrace(lambda *_: None)


def _frames_of_script() -> list[FrameType]:
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)) if frame.f_globals is not globals())
    return [frame for frame in frames if not frame.f_code.co_flags & inspect.CO_GENERATOR]


def _instruction(frame: FrameType) -> str:
    return dis.opname[frame.f_code.co_code[frame.f_lasti]]
