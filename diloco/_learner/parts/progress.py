"""The steps and tokens of a learner."""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass, field

_STEPS_KEPT = 1 << 12  # A saved state can name the token counts of this many steps.


@dataclass
class Counters:
    """The counts of earlier incarnations. `merged` and `processed` are tokens summed over fragments, as in a status."""

    steps: int = 0
    tokens: int = 0
    merged: int = 0
    processed: int = 0


@dataclass
class Progress:
    """Counts the work of this incarnation and of the earlier ones.

    Attributes:
        steps: The steps that this incarnation has begun.
        crossed_tokens: This rank's own tokens in the step boundaries that it has passed.
        recent: The token counts of the last steps.
        trained_before: The tokens that this learner's id had trained on before, if the syncer has told them.
    """

    steps: int = 0
    crossed_tokens: int = 0
    recent: deque[int] = field(default_factory=lambda: deque(maxlen=_STEPS_KEPT))
    before: Counters = field(default_factory=Counters)
    trained_before: int = 0
    began_at: float = field(default_factory=time.monotonic)

    def mean_step_s(self) -> float:
        """Returns the time of this incarnation for each of its steps, with its start and all pauses."""
        return (time.monotonic() - self.began_at) / max(1, self.steps)

    def total_steps(self) -> int:
        """Returns the steps of all incarnations, including the step under way."""
        return self.steps + self.before.steps
