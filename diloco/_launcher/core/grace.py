"""How long a learner has between SIGTERM and SIGKILL. Whoever watches a process waits a little longer than it does."""

from __future__ import annotations

import math

_LEAST_S, _MARGIN_S = 30, 5
WHEN_OVERDUE_S = _LEAST_S + _MARGIN_S  # Once --stop-s has passed, a longer wait would take the time for saving.


def of_ranks(stop_s: float) -> int:
    return max(_LEAST_S, math.ceil(stop_s))


def of_learner(stop_s: float) -> int:
    return of_ranks(stop_s) + _MARGIN_S


def of_pod(stop_s: float) -> int:
    return of_learner(stop_s) + _MARGIN_S


def of_earlier_launch(stop_s: float) -> int:
    """Returns how long the next launch waits for the processes of one that was killed."""
    return of_pod(stop_s) + _MARGIN_S
