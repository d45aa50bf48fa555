"""The training loss on its way from the script to the syncer's status."""

from __future__ import annotations

import math
import numbers
import time
from collections.abc import Callable

from torch import Tensor

from diloco._model.download import HostCopy

_EVERY_S = 0.5


def is_loss(value: object) -> bool:
    if isinstance(value, Tensor):
        # A rank has only a term of a partial DTensor, and the ranks do not read their means at the same step.
        is_replicated = all(placement.is_replicate() for placement in getattr(value, "placements", ()))
        return is_replicated and value.numel() == 1 and not value.is_complex()
    return isinstance(value, (float, numbers.Real))  # The second test is slow.


def check_number(argument: str, value: object, wanted: str) -> None:
    if not is_loss(value):
        got = f"a {value.dtype} tensor of shape {list(value.shape)}" if isinstance(value, Tensor) else repr(value)
        raise TypeError(
            f"{argument}: expected a real number or a tensor with one, got {got}; pass {wanted}, and of a DTensor its "
            "full_tensor()"
        )


def scalar(loss: Tensor) -> Tensor:
    local: Tensor = loss.to_local() if hasattr(loss, "to_local") else loss
    return local.detach().reshape(())


class LossMean:
    """Averages the reported values, and reads the mean at most twice a second. It never waits for a device: a mean
    that is still on its way from one is returned by a later call."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._sum: float | Tensor = 0.0
        self._count = 0
        self._read_at = -math.inf
        self._reading: HostCopy | None = None

    def add(self, loss: float | Tensor) -> float | None:
        """Returns the next mean, or None if it is not due or has not arrived yet."""
        if type(loss) is Tensor and loss.is_cpu and loss.numel() == 1 and loss.is_floating_point():
            loss = loss.item()  # That takes less time than one operation on it.
        check_number("loss", loss, "the mean loss of the batch")
        self._sum = self._sum + (scalar(loss).float() if isinstance(loss, Tensor) else float(loss))
        self._count += 1
        arrived = self._take() if self._reading is not None and self._reading.arrived else None
        if self._reading is not None or (now := self._clock()) - self._read_at < _EVERY_S:
            return arrived
        mean = self._sum / self._count
        self._sum, self._count, self._read_at = 0.0, 0, now
        if not isinstance(mean, Tensor):
            return mean
        self._reading = HostCopy([mean])
        return arrived if self._reading.queued else self._take()

    def _take(self) -> float:
        assert self._reading is not None
        (mean,), self._reading = self._reading.get(), None
        return float(mean)
