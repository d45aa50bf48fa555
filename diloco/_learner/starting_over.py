"""Refuses a script that `diloco launch` has started again, if it would repeat its schedule or its data."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

from diloco._base.around import around_all
from diloco._base.config import launched
from diloco._base.errors import refused_script
from diloco._learner.data.unattached import is_looping_over_dataset
from diloco._learner.parts.session import Session
from diloco._learner.parts.trained import earlier_tokens
from diloco._model.combined_optimizer import inner_optimizers
from diloco._model.nested_optimizers import is_torchs
from diloco._model.state.schedules import has_stepped, plain, schedulers_in, step_counter
from diloco._model.state.state import FrameworkState, Recovery, State


def tokens_before_restart(session: Session) -> int:
    """Asks the syncer for a launched learner's earlier tokens. That waits, so it must not be part of a step."""
    if launched() and session.ranks.rank == 0 and not _is_new_or_away(session):
        with suppress(ConnectionError, ValueError):
            return earlier_tokens(session)
    return 0


def _is_new_or_away(session: Session) -> bool:
    return session.run_is_new() or session.native.stats()["state"] not in ("training", "joining")


def _rates_of(optimizer: Optimizer | None) -> list[tuple[bool, Any]]:
    """Returns for each group whether it has a scheduler, and its learning rate."""
    return [("initial_lr" in group, group.get("lr")) for group in (optimizer.param_groups if optimizer else ())]


def _is_at_start(scheduler: Any) -> bool:
    return step_counter(scheduler) is not None and getattr(scheduler, "last_epoch", 1) <= 0


def _begin_loop(check: weakref.WeakMethod[Callable[[], None]], iterate: Callable[[Any], Any], loader: Any) -> Any:
    if (method := check()) is not None:
        method()
    return iterate(loader)


class WatchedRecovery(Recovery):
    """A Recovery that notes whether the script has taken the step from it."""

    is_read = False

    def __getattribute__(self, name: str) -> Any:
        if name == "step":
            self.is_read = True
        return super().__getattribute__(name)

    def __getitem__(self, at: Any) -> Any:
        self.is_read = True
        return super().__getitem__(at)

    def __iter__(self) -> Iterator[Any]:
        self.is_read = True
        return super().__iter__()


class StartingOver:
    """Suspects a restarted script of beginning at step 0, until the script has restored its position."""

    def __init__(self, session: Session, state: State) -> None:
        self._session, self._state = session, state
        self.tokens = 0  # of earlier incarnations, or 0 without a suspicion
        self._at_reading: list[tuple[bool, Any]] = []  # the learning rates when the script last read the progress
        self._recovery: WatchedRecovery | None = None
        self._recovered_states: list[object] = []  # An optimizer replaces its `state` when it loads a checkpoint.
        self._first_rates: list[Any] | None = None
        self._fault = ""  # A script that catches the error is refused again.

    def dismiss(self) -> None:
        """Notes that the script has restored its step, or has a schedule that does not count steps."""
        self.tokens = 0

    def note_optimizer(self, optimizer: Optimizer) -> None:
        """Notes an optimizer that is being attached. If it has made steps, the script has loaded a checkpoint."""
        if self.tokens and has_stepped(optimizer):
            self.dismiss()

    def watch(self, recovery: Recovery) -> Recovery:
        """Returns the result of recover() for the script."""
        if not self.tokens:
            return recovery
        self._recovery, self._recovered_states = WatchedRecovery(*recovery), self._states()
        around_all(DataLoader, "__iter__", partial(_begin_loop, weakref.WeakMethod(self._check_loop)))
        return self._recovery

    def note_reading(self) -> None:
        """Notes that the script reads the run's progress. A learning rate that it then sets follows the run."""
        if self.tokens:
            self._dismiss_if_set(rates := _rates_of(self._state.optimizer))
            self._at_reading = rates

    def check_step(self) -> None:
        """Judges the script at its first step. A learning rate that it computes itself shows only in the second."""
        if self._fault:
            self._refuse(self._fault)
        if self._is_restored():
            return self.dismiss()
        values = plain([rate for _, rate in _rates_of(self._state.optimizer)])
        if self._first_rates is None:
            self._check_first_step()
            self._first_rates = values
        elif values != self._first_rates and all(map(is_torchs, inner_optimizers(self._state.optimizer))):
            self._refuse("it sets its learning rate without the step that recover() returns")
        else:
            self.dismiss()

    def _states(self) -> list[object]:
        return [one.state for one in inner_optimizers(self._state.optimizer)]

    def _dismiss_if_set(self, rates: list[tuple[bool, Any]]) -> None:
        """Looks for a new object, since `lr` may be set to the same value. A new scheduler's first does not count."""
        for (had_scheduler, before), (has_scheduler, now) in zip(self._at_reading, rates, strict=False):
            if now is not before and has_scheduler == had_scheduler:
                self.dismiss()

    def _is_restored(self) -> bool:
        """Returns whether the learning rate follows the run's progress, or the optimizer has loaded a checkpoint."""
        self._dismiss_if_set(_rates_of(self._state.optimizer))
        if not self.tokens:
            return True
        if self._recovery is not None:
            return any(now is not then for now, then in zip(self._states(), self._recovered_states, strict=False))
        steps = (plain(one.get("step")) for one in self._state.moments().values())
        return self._first_rates is None and any(isinstance(step, int | float) and step > 1 for step in steps)

    @property
    def _knows_step(self) -> bool:
        return self._recovery is not None and self._recovery.is_read

    @property
    def _is_deliberate(self) -> bool:
        """Whether a Trainer was told to begin at step 0."""
        return self._session.described.get("recover") == "False"

    def _check_schedulers(self) -> list[Any]:
        """Refuses a scheduler that is at its start although nothing keeps it. Returns all schedulers."""
        state = self._state
        schedulers = schedulers_in(state.optimizer.param_groups) if state.optimizer else []
        holders = [*state.shared.values(), *state.own.values()]
        if self._is_deliberate or any(isinstance(one, FrameworkState) for one in holders):
            return schedulers
        for one in filter(_is_at_start, schedulers):  # The function of a LambdaLR may add the recovered step.
            if one not in map(step_counter, holders) and not (self._knows_step and isinstance(one, LambdaLR)):
                self._refuse(f"its {type(one).__name__} begins again")
        return schedulers

    def _check_loop(self) -> None:
        """Judges the schedulers when a loop over a DataLoader begins, which is before the script computes anything."""
        if self.tokens and self._first_rates is None and torch.is_grad_enabled() and not self._is_restored():
            self._check_schedulers()

    def _check_first_step(self) -> None:
        state, has_loader, schedulers = self._state, bool(self._session.readers.attached), self._check_schedulers()
        if self._is_deliberate or self._knows_step or schedulers or state.shared or state.own.keys() - {"data"}:
            self._warn_of_step_0(may_repeat=any(map(_is_at_start, schedulers)) or not (has_loader or schedulers))
            self.dismiss()
        elif not (has_loader or state.own) and is_looping_over_dataset():
            self._refuse("its DataLoader begins again")
        else:
            self._warn_of_step_0(may_repeat=not has_loader)

    def _warn_of_step_0(self, *, may_repeat: bool) -> None:
        if may_repeat and not self._session.progress.before.steps:
            self._session.warn(
                "schedule-restarts",
                f"it had trained on {self.tokens:,} tokens and starts again at step 0, so a script that counts steps "
                "repeats its whole schedule on the trained model",
            )

    def _refuse(self, what: str) -> NoReturn:
        self._fault = what
        raise refused_script(
            f"expected learner '{self._session.learner_id}' to continue after the {self.tokens:,} tokens that it has "
            f"trained on, but {what}. Give recover() the schedulers and a ShareLoader, and count from its step"
        )
