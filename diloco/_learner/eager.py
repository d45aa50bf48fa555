"""Keeps torch.compile out of the bookkeeping around a step."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

_eval_frame: Any = torch._C._dynamo.eval_frame


def _call(function: Callable[..., Any], *arguments: Any) -> Any:
    return function(*arguments)


_call_disabled: Callable[..., Any] = torch._disable_dynamo(_call)  # type: ignore[attr-defined]


def eager() -> Callable[..., Any]:
    """Returns a function that calls `function(*arguments)` so that Dynamo neither traces nor compiles it.

    Disabling Dynamo costs 0.1 ms with a cold cache, so that is done only below a compiled function: while it is traced,
    and while it runs the code between two graphs.
    """
    if torch.compiler.is_compiling() or _eval_frame.get_eval_frame_callback() is not None:
        return _call_disabled
    return _call
