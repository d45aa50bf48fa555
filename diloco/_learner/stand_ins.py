"""Stand-ins for the buffers of a run that a learner lacks, as when it was given only named_parameters()."""

from __future__ import annotations

from collections.abc import Container

import torch

from diloco._interruptible import interruptible
from diloco._native import _C
from diloco._shards import addresses
from diloco._values.buffers import Buffer
from diloco._values.forms import DTYPES, INTEGERS, from_numbers

_TIMEOUT_S = 30.0


def stand_ins(syncer: str, keys: tuple[str, str], own: Container[str], device: torch.device) -> list[Buffer]:
    """They adopt the global values and send them back. That slows a running mean, and does not bias it."""
    of_run = interruptible(lambda: _C.run_buffers(addresses(syncer)[0], _TIMEOUT_S, keys))
    return [
        Buffer([name, *aliases], [({name: _blank(shape, DTYPES[dtype]).to(device)}, name)])
        for name, shape, dtype, aliases in of_run
        if name not in own
    ]


def _blank(shape: list[int], dtype: torch.dtype) -> torch.Tensor:
    """Only a buffer that begins with an infinity may hold one, as the run's might."""
    return from_numbers(torch.full(shape, 0.0 if dtype in INTEGERS else torch.inf), dtype)
