"""diloco.ProgressLR: one learning-rate schedule for learners of any speed and age."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Literal

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from diloco._base.errors import log_warning
from diloco._model.combined_optimizer import Several
from diloco._model.nested_optimizers import rated
from diloco.learner import Learner, runtime_of

_DECAYS: dict[str, Callable[[float], float]] = {
    "cosine": lambda done: (1 + math.cos(math.pi * done)) / 2,
    "linear": lambda done: 1 - done,
}


class ProgressLR(LRScheduler):
    """Sets the learning rate from the share of the token budget, `max_tokens`, that all learners have spent.

    It does not count steps, so slow, fast and restarted learners all use the same learning rate. Call `step()` after
    each optimizer step, as for any scheduler. Until the syncer has been reached it keeps the initial learning rate,
    unless the learner was given `max_tokens` too.

    Args:
        optimizer: A `DiLoCoOptimizer`, or any optimizer together with `learner`. It may be a container of optimizers.
        warmup: The share of the budget over which the learning rate rises linearly from 0 to the optimizer's own.
        decay: "cosine", "linear", or a function that falls from 1 to 0 as its argument goes from 0 to 1.
        final: The learning rate at the end, as a share of the optimizer's own.
        decay_from: The share of the budget at which the decay begins. By default it follows the warm-up.
        learner: The `Learner` of a loop that does not use `DiLoCoOptimizer`.

    Raises:
        ValueError: The run has no budget.
    """

    _follows_the_run = True

    def __init__(
        self,
        optimizer: Optimizer,
        warmup: float = 0.02,
        decay: Literal["cosine", "linear"] | Callable[[float], float] = "cosine",
        final: float = 0.1,
        *,
        decay_from: float | None = None,
        learner: Learner | None = None,
    ) -> None:
        decay_from = warmup if decay_from is None else decay_from
        if not 0 <= warmup <= decay_from <= 1:
            raise ValueError(
                f"expected shares of the budget with 0 <= warmup <= decay_from <= 1, got warmup={warmup!r} and "
                f"decay_from={decay_from!r}; for a number of tokens, divide it by max_tokens"
            )
        if not 0 <= final <= 1:
            raise ValueError(f"final: expected a share of the learning rate, from 0 to 1, got {final!r}")
        if not callable(decay) and decay not in _DECAYS:
            raise ValueError(f"decay: expected 'cosine', 'linear' or a function, got {decay!r}")
        self._learner = learner or _learner_of(optimizer)
        self._decay = decay if callable(decay) else _DECAYS[decay]
        self._warmup, self._decay_from, self._final = float(warmup), float(decay_from), float(final)
        self._warned = False
        shape = f"{'custom' if callable(decay) else decay} decay from {decay_from:g} to a share of {final:g}"
        runtime_of(self._learner).session.described["schedule"] = f"(warm-up {warmup:g}, {shape})"
        runtime_of(self._learner).starting_over.dismiss()  # A restart does not repeat this schedule.
        ones = rated(optimizer)
        target = Several(ones) if len(ones) > 1 else ones[0]
        if not all("lr" in group for group in target.param_groups):
            raise ValueError(
                f"ProgressLR: expected an 'lr' in the groups of the optimizer or of those in it, and "
                f"{type(optimizer).__name__} has none; set the learning rate yourself from the learner's progress"
            )
        if target is not optimizer:  # torch would warn that it was never stepped
            target._opt_called = True  # type: ignore[attr-defined]
        super().__init__(target)

    def factor(self, progress: float) -> float:
        """Returns the learning rate at this progress, as a share of the optimizer's own."""
        if progress < self._warmup:
            return progress / self._warmup
        if progress <= self._decay_from:
            return 1.0
        done = (progress - self._decay_from) / (1 - self._decay_from)
        return self._final + (1 - self._final) * self._decay(done)

    def get_lr(self) -> list[float | Tensor]:
        if self._learner.max_tokens == 0:
            self._check_unknown_budget()
        factor = self.factor(self._learner.progress)
        return [base * factor for base in self.base_lrs]

    def _check_unknown_budget(self) -> None:
        if self._learner.stats()["adoptions"] > 0:
            raise ValueError(
                "ProgressLR follows the token budget of the run, and this run has none; start the syncer with "
                "--max-tokens N (max_tokens=N). With diloco launch, that option goes before the script"
            )
        if not self._warned:
            self._warned = True
            log_warning(
                "no-budget",
                "[%s] the budget is not known before the syncer has been reached, so ProgressLR stays at its first "
                "learning rate until then; give the learner max_tokens= too, to let it begin alone",
                self._learner.learner_id,
            )

    def state_dict(self) -> dict[str, Any]:
        """Returns the base learning rates. The position in the schedule is the run's, so it is not saved."""
        return {"base_lrs": list(self.base_lrs), "last_epoch": self.last_epoch}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.base_lrs, self.last_epoch = list(state_dict["base_lrs"]), int(state_dict["last_epoch"])
        for group, rate in zip(self.optimizer.param_groups, self.get_lr(), strict=True):
            if isinstance(group["lr"], Tensor):
                group["lr"].fill_(float(rate))
            else:
                group["lr"] = rate
        self._last_lr = [float(group["lr"]) for group in self.optimizer.param_groups]


def _learner_of(optimizer: Optimizer) -> Learner:
    for one in (optimizer, getattr(optimizer, "optimizer", None)):  # accelerate puts its own around it
        if isinstance(found := getattr(one, "learner", None), Learner):
            return found
    raise TypeError(
        f"ProgressLR: expected a DiLoCoOptimizer, got {type(optimizer).__name__}; wrap the optimizer first, or pass "
        "its Learner as learner="
    )
