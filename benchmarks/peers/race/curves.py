"""Reading a time off a loss curve."""

from __future__ import annotations

from collections.abc import Sequence


def time_to_target(curve: Sequence[Sequence[float]], target: float) -> float | None:
    """The time at which a curve of (time, loss) first reaches the target, interpolated linearly, or None."""
    for index, (time, loss) in enumerate(curve):
        if loss <= target:
            if index == 0:
                return time
            earlier, higher = curve[index - 1]
            return earlier + (time - earlier) * (higher - target) / (higher - loss)
    return None
