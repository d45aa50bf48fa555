"""Stand-ins for the buffers of a run that a learner lacks, as when it was given only named_parameters()."""

from __future__ import annotations

import torch

from diloco._base.errors import log_warning, name_list
from diloco._base.interruptible import interruptible
from diloco._base.shard_status import addresses
from diloco._model.native import _C
from diloco._model.values.buffers import Buffer
from diloco._model.values.forms import DTYPES, INTEGERS, from_numbers
from diloco._model.values.untrained import Untrained

_TIMEOUT_S = 30.0


def stand_in(untrained: Untrained, syncer: str, keys: tuple[str, str], learner: str, device: torch.device) -> None:
    """Adds stand-ins for the run's buffers that the model lacks.

    They adopt the global values and send them back. That slows a running mean, and does not bias it.
    """
    of_run = interruptible(lambda: _C.run_buffers(addresses(syncer)[0], _TIMEOUT_S, keys))
    known = {one.name for one in untrained.buffers} | {mask.name for mask in untrained.masks} | untrained.transient()
    if absent := [name for name, *_ in of_run if name not in known]:
        log_warning(
            "buffers-local",
            "[%s] joins again, without the run's buffers %s: its own stay local. Pass the same whole model everywhere",
            learner,
            name_list(absent),
        )
    own = {buffer.name: buffer for buffer in untrained.buffers}
    untrained.buffers = list(own.values()) + [
        Buffer([name, *aliases], [({name: _blank(shape, DTYPES[dtype]).to(device)}, name)], stands_in=True)
        for name, shape, dtype, aliases in of_run
        if name not in own
    ]


def _blank(shape: list[int], dtype: torch.dtype) -> torch.Tensor:
    """Returns a stand-in's first values.

    Only a buffer that begins with an infinity may hold one, as the run's might.
    """
    return from_numbers(torch.full(shape, 0.0 if dtype in INTEGERS else torch.inf), dtype)
