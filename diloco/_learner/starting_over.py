"""Warns when `diloco launch` has started a learner again, and its script begins at step 0."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import torch

from diloco._base.config import launched
from diloco._learner.parts.session import Session
from diloco._learner.parts.trained import earlier_tokens


def tokens_before_restart(session: Session) -> int:
    """Asks the syncer for a launched learner's earlier tokens. That waits, so it must not be part of a step."""
    if launched() and session.ranks.rank == 0 and not _is_new_or_away(session):
        with suppress(ConnectionError, ValueError):
            return earlier_tokens(session)
    return 0


def _is_new_or_away(session: Session) -> bool:
    return session.run_is_new() or session.native.stats()["state"] not in ("training", "joining")


def _rates_of(optimizer: torch.optim.Optimizer | None) -> list[tuple[bool, Any]]:
    """Returns for each group whether it has a scheduler, and its rate."""
    return [("initial_lr" in group, group.get("lr")) for group in (optimizer.param_groups if optimizer else ())]


class StartingOver:
    """Suspects a restarted script of repeating its schedule, until the script has restored its position."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._tokens = 0  # of earlier incarnations, or 0 without a suspicion
        self._at_reading: list[tuple[bool, Any]] = []  # the groups' rates when the script last read the progress

    def suspect(self, tokens: int) -> None:
        """Notes that earlier incarnations of this learner have trained on so many tokens."""
        self._tokens = tokens

    def dismiss(self) -> None:
        """Notes that the script has restored its step, or has a schedule that does not count steps."""
        self._tokens = 0

    def note_reading(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Notes that the script reads the run's progress. If it then sets a rate, its schedule follows the run."""
        if self._tokens:
            self._dismiss_if_set(rates := _rates_of(optimizer))
            self._at_reading = rates

    def _dismiss_if_set(self, rates: list[tuple[bool, Any]]) -> None:
        """Looks for a new object, since a rate may be set to the same value. A new scheduler's first does not count."""
        for (had_scheduler, before), (has_scheduler, now) in zip(self._at_reading, rates, strict=False):
            if now is not before and has_scheduler == had_scheduler:
                self.dismiss()

    def check_first_step(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Warns if the suspicion remains. The optimizer can still clear it, by a state that was loaded beforehand."""
        self._dismiss_if_set(_rates_of(optimizer))
        if not self._tokens:
            return
        groups = optimizer.param_groups if optimizer else []
        if self._session.readers.attached and not any("initial_lr" in group for group in groups):
            return  # Its data continue, and it has no scheduler.
        states = optimizer.state.values() if optimizer else ()
        steps = (state.get("step") for state in states if isinstance(state, dict))
        if not any(
            isinstance(step, int | float | torch.Tensor) and (torch.as_tensor(step) > 1).any() for step in steps
        ):
            self._session.warn(
                "schedule-restarts",
                f"it had trained on {self._tokens:,} tokens and starts again at step 0, so a script that counts steps "
                "repeats its whole schedule on the trained model. Continue from the step that recover() returns, as in "
                "docs/guides/training.md, or from a checkpoint in $DILOCO_LEARNER_DIR, or use --max-tokens with "
                "diloco.ProgressLR",
            )
