"""Keeps torch.compile out of the bookkeeping around a step."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar, cast

import torch

_F = TypeVar("_F", bound=Callable[..., Any])

_eval_frame: Any = torch._C._dynamo.eval_frame


def _call(function: Callable[..., Any], *arguments: Any) -> Any:
    return function(*arguments)


_call_disabled = torch._disable_dynamo(_call)  # type: ignore[attr-defined]


def outside_graph(function: _F) -> _F:
    """`function`, which Dynamo neither traces nor compiles. Disabling Dynamo costs 0.1 ms with a cold cache, so that is
    done only below a compiled function: while it is traced, and while it runs the code between two graphs."""
    if torch.compiler.is_compiling() or _eval_frame.get_eval_frame_callback() is not None:
        return cast(_F, partial(_call_disabled, function))
    return function
