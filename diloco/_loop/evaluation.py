"""An evaluation on the global weights."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn

from diloco._loop.handle import Wrapper
from diloco._model.dtensor import reshard


@contextmanager
def on_global_weights(optimizer: Wrapper, model: nn.Module) -> Iterator[None]:
    """Swaps the global weights in within the block. A learner that has finished has them in its model already."""
    if optimizer.learner.closed:
        yield
        return
    reshard(model)
    with optimizer.global_weights():
        try:
            yield
        finally:
            reshard(model)
