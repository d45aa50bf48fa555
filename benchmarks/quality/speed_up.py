"""The speed-up at equal held-out loss: how much sooner M learners have the model that the script makes alone."""

from __future__ import annotations

import math
from collections.abc import Callable

LEAST_SHARE, MOST_SHARE = 1 / 16, 2.0


def equal_share(loss: float, alone: Callable[[float], float]) -> float:
    """Returns the share of a run's samples with which the script alone ends at that loss. M times that is the speed-up.

    `alone` gives the script's loss for a share, on a schedule of that length. It is asked for powers of two, between
    which the loss is taken to be linear in the logarithm of the share. The result is at most MOST_SHARE, and it is 0
    if LEAST_SHARE is enough. It is NaN if one of the losses is.
    """
    share = 1.0
    while share < MOST_SHARE and alone(share) > loss:
        share *= 2
    while share > LEAST_SHARE and alone(share / 2) <= loss:
        share /= 2
    if share == LEAST_SHARE:
        return 0.0
    above, below = alone(share / 2), alone(share)
    if math.isnan(above + below + loss):
        return math.nan
    return share / 2 * math.pow(2, min(1.0, (above - loss) / max(1e-9, above - below)))
