"""Stand-ins for the buffers that a run began with, and that a later script has made non-persistent or into masks."""

from __future__ import annotations

import torch

from diloco._base.interruptible import interruptible
from diloco._base.shard_status import addresses
from diloco._model.native import _C
from diloco._model.values.buffers import Buffer
from diloco._model.values.forms import DTYPES, INTEGERS, from_numbers
from diloco._model.values.untrained import Untrained

_TIMEOUT_S = 30.0


def stand_in(untrained: Untrained, syncer: str, keys: tuple[str, str], device: torch.device) -> None:
    """Adds the stand-ins, because a run's layout is fixed. They adopt the global values and send them back."""
    no_longer_sent = untrained.transient() | {mask.name for mask in untrained.masks}
    untrained.buffers += [
        Buffer([name, *aliases], [({name: _blank(shape, DTYPES[dtype]).to(device)}, name)], stands_in=True)
        for name, shape, dtype, aliases in interruptible(lambda: _C.run_buffers(addresses(syncer)[0], _TIMEOUT_S, keys))
        if name in no_longer_sent
    ]


def _blank(shape: list[int], dtype: torch.dtype) -> torch.Tensor:
    """Returns a stand-in's first values.

    Only a buffer that begins with an infinity may hold one, as the run's might.
    """
    return from_numbers(torch.full(shape, 0.0 if dtype in INTEGERS else torch.inf), dtype)
