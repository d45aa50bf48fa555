"""The script's own scheduler, moved by the run's progress and not by one learner's steps."""

from __future__ import annotations

import copy
import math
from typing import Any

from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from diloco._model.state.schedules import SCHEDULED


class Stretched:
    """Stands in for the scheduler wherever that would be stepped."""

    def __init__(self, scheduler: Any, optimizer: Any, *, is_smooth: bool = False) -> None:
        """`is_smooth` allows fractions of steps, which a script's own function may not expect."""
        self._own, self._is_smooth = scheduler, is_smooth
        self._reached = getattr(self._own, "last_epoch", 0)
        self._optimizer = optimizer
        groups = optimizer.param_groups
        self._first = [{key: copy.deepcopy(one[key]) for key in one.keys() & SCHEDULED} for one in groups]
        if isinstance(self._own, LRScheduler):  # or torch warns of a step before the optimizer's first
            vars(self._own.optimizer)["_opt_called"] = True

    def go_to(self, step: float) -> None:
        """Moves the scheduler to this step.

        Most schedulers derive a rate from the last one. They make every step, and begin at their own first rate, which
        recovery may have replaced.
        """
        for group, first in zip(self._optimizer.param_groups, self._first, strict=False):
            group.update(first)
        self._first = []
        if isinstance(self._own, LambdaLR):
            vars(self._own)["last_epoch"] = (step if self._is_smooth else int(step)) - 1
            self._own.step()
        elif hasattr(self._own, "last_batch_iteration"):  # one of DeepSpeed's
            self._own.step(int(step) - 1)
        else:
            while self._reached < min(int(step), getattr(self._own, "total_steps", step + 1) - 1):
                self._reached += 1
                self._own.step()

    def release(self) -> Any:
        """Returns the script's scheduler, which goes on by itself from the next whole step."""
        if isinstance(self._own, LambdaLR):
            self._own.last_epoch = math.ceil(self._own.last_epoch)
        return self._own

    def step(self, *_: Any, **__: Any) -> None:
        """Does nothing, because only the run moves the schedule."""

    def load_state_dict(self, state: Any) -> None:
        """Does nothing, because the run has the place in the schedule."""

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_own"), name)
