"""The script's own scheduler, moved by the run's progress and not by one learner's steps."""

from __future__ import annotations

from typing import Any

from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau
from transformers import optimization

from diloco.integrations._recover import scheduled_values

_FOLLOW_A_METRIC = (ReduceLROnPlateau, getattr(optimization, "GreedyLR", ReduceLROnPlateau))


def stretch(trainer: Any) -> None:
    """Replaces the Trainer's scheduler by one that follows the run. A second call does nothing."""
    if not isinstance(trainer.lr_scheduler, (Stretched, *_FOLLOW_A_METRIC)):
        trainer.lr_scheduler = trainer.callback_handler.lr_scheduler = Stretched(trainer)
        if trainer.is_deepspeed_enabled and trainer.model_wrapped.lr_scheduler is not None:
            trainer.model_wrapped.lr_scheduler = trainer.lr_scheduler


class Stretched:
    """Stands in for the scheduler wherever that would be stepped."""

    def __init__(self, trainer: Any) -> None:
        self._own = getattr(trainer.lr_scheduler, "scheduler", trainer.lr_scheduler)  # accelerate wraps DeepSpeed's
        self._is_smooth = trainer._created_lr_scheduler  # A script's own function may need whole steps.
        self._reached = getattr(self._own, "last_epoch", 0)
        self._optimizer = trainer.optimizer
        self._first = scheduled_values(self._optimizer.param_groups)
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
            while self._reached < int(step):
                self._reached += 1
                self._own.step()

    def step(self, *_: Any, **__: Any) -> None:
        """Does nothing, because only the run moves the schedule."""

    def load_state_dict(self, state: Any) -> None:
        """Does nothing, because the run has the place in the schedule."""

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_own"), name)
