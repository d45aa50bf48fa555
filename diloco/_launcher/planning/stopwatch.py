"""Times the steps of a trial's script."""

from __future__ import annotations

import math
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torch.optim.optimizer import register_optimizer_step_post_hook

from diloco._base.around import around_all
from diloco._base.errors import THREE_LINES
from diloco._base.launch import this_launch
from diloco._launcher.planning.timed import Timed
from diloco._learner.closing import Closing
from diloco._learner.runtime import Runtime
from diloco._loop.plan import Plan
from diloco._model.optim.traits import Traits

_LEAST_STEPS, _LEAST_S = 6, 4.0  # Only the second half of them counts, because the first steps are slow.
_UNJOINED_S = 30.0  # A script may step an optimizer for so long before it joins, as in a learning rate search.
_NOT_JOINED = (
    "expected a script that trains with diloco. For a Trainer, Lightning or accelerate, add --trainer. Otherwise write "
    f"these lines:\n{THREE_LINES}"
)


class Stopwatch:
    def __init__(self, scratch: Path) -> None:
        self._scratch, self._ends_at = scratch, list[float]()
        self._runtime: Runtime | None = None
        self._plan: Plan | None = None
        self._batches = list[int]()  # of the plan, until each step
        self._steps, self._unjoined_since = math.inf, math.inf
        around_all(Plan, "begin", self._begin)
        around_all(Runtime, "step", self._step)
        around_all(Closing, "_close", self._close)
        register_optimizer_step_post_hook(self._check_joined)

    def end(self) -> None:
        """Reports the steps so far as all that the script makes."""
        if len(self._ends_at) < 2:
            sys.exit("expected a script that makes at least two steps" if self._ends_at else _NOT_JOINED)
        self._steps = len(self._ends_at) if self._steps == math.inf else self._steps
        self._report()

    def _begin(self, begin: Callable[..., None], plan: Plan, /, *given: Any) -> None:
        begin(plan, *given)
        self._steps, self._plan = plan.steps - plan.steps_done, plan

    def _step(self, step: Callable[..., Any], runtime: Runtime, /, *given: Any, **named: Any) -> Any:
        result, self._runtime = step(runtime, *given, **named), runtime
        self._ends_at.append(time.monotonic())
        self._batches.append(self._plan.taken if self._plan else 0)
        if len(self._ends_at) >= _LEAST_STEPS and self._ends_at[-1] - self._ends_at[0] >= _LEAST_S:
            self._report()
        return result

    def _close(self, close: Callable[..., Any], /, *given: Any, **named: Any) -> Any:
        if self._ends_at and not any(sys.exc_info()):
            self.end()
        return close(*given, **named)

    def _check_joined(self, *_: Any) -> None:
        self._unjoined_since = min(self._unjoined_since, time.monotonic())
        if not self._ends_at and time.monotonic() > self._unjoined_since + _UNJOINED_S:
            sys.exit(_NOT_JOINED)

    def _report(self) -> None:
        """Never returns in the rank that reports. The others train on, since they share the machine with it."""
        assert self._runtime
        if self._runtime.session.ranks.rank or not this_launch().share.startswith("0/"):
            return
        later, replica = self._ends_at[(len(self._ends_at) - 1) // 2 :], self._runtime.replica
        step_s, tensors = (later[-1] - later[0]) / (len(later) - 1), [one.in_model for one in replica.parameters]
        steps = 0 if self._steps == math.inf else int(self._steps)
        if self._plan and self._plan.accumulated == 1:  # Its steps are batches, which the script may accumulate.
            steps = round(steps * (len(later) - 1) / max(1, self._batches[-1] - self._batches[-len(later)]))
        orthogonal = Traits(tensors, replica.state.optimizer).orthogonal
        Timed(step_s, later[-1] - len(self._ends_at) * step_s, steps, not tensors[0].is_cpu, orthogonal).write(
            self._scratch
        )
        while True:
            signal.pause()
