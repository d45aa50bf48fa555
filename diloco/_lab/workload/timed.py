"""AdamW that measures its own step, so that what a wrapper adds around it can be told apart from outside."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import torch


class TimedAdamW(torch.optim.AdamW):
    """Keeps the time of its last step in `seconds`."""

    seconds = 0.0

    def __init__(self, *arguments: Any, **options: Any) -> None:
        torch.optim.AdamW([torch.zeros(0)])  # AdamW.step runs hooks only once the process has made a plain AdamW.
        super().__init__(*arguments, **options)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        start = time.perf_counter()
        result = super().step(closure)
        self.seconds = time.perf_counter() - start
        return result

    # AdamW.step is hooked by torch already; hooking it twice would look like time spent in the wrapper.
    step.hooked = True  # type: ignore[attr-defined]


def step_optimizer(opt: Any, inner: Any, tokens: int) -> float:
    """Makes the optimizer's step; seconds of it that were not the inner optimizer's."""
    start = time.perf_counter()
    if opt is not inner:
        opt.add_tokens(tokens)
    opt.step()
    return time.perf_counter() - start - float(inner.seconds)
