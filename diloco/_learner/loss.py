"""The training loss on its way from the script to the syncer's status."""

from __future__ import annotations

import math
import numbers
import time
from collections.abc import Callable

from torch import Tensor

_EVERY_S = 0.5


def is_loss(value: object) -> bool:
    if isinstance(value, Tensor):
        # A rank has only a term of a partial DTensor, and the ranks do not read their means at the same step.
        whole = all(placement.is_replicate() for placement in getattr(value, "placements", ()))
        return whole and value.numel() == 1 and not value.is_complex()
    return isinstance(value, numbers.Real)


def _scalar(loss: Tensor) -> Tensor:
    local: Tensor = loss.to_local() if hasattr(loss, "to_local") else loss
    return local.detach().reshape(()).float()


class LossMean:
    """Averages the reported values, and reads the mean at most twice a second: reading a tensor waits for its GPU."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._sum: float | Tensor = 0.0
        self._count = 0
        self._read_at = -math.inf

    def add(self, loss: float | Tensor) -> float | None:
        """The mean since the last one that was returned, or None if it is not due yet."""
        if not is_loss(loss):
            got = f"a {loss.dtype} tensor of shape {list(loss.shape)}" if isinstance(loss, Tensor) else repr(loss)
            raise TypeError(
                f"loss: expected a real number or a tensor with one, got {got}; pass the mean loss of the batch, and "
                "of a DTensor its full_tensor()"
            )
        self._sum = self._sum + (_scalar(loss) if isinstance(loss, Tensor) else float(loss))
        self._count += 1
        if (now := self._clock()) - self._read_at < _EVERY_S:
            return None
        mean = float(self._sum) / self._count
        self._sum, self._count, self._read_at = 0.0, 0, now
        return mean
