"""Warns when `diloco launch` has started a learner again, and its script begins at step 0."""

from __future__ import annotations

from contextlib import suppress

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


def warn_if_starting_over(session: Session, optimizer: torch.optim.Optimizer | None, tokens: int) -> None:
    """Warns in the first step if a restarted script repeats its schedule.

    The script may have loaded its optimizer's state before it wrapped it.
    """
    groups = optimizer.param_groups if optimizer else []
    if session.readers.attached and not any("initial_lr" in group for group in groups):
        return  # Its data continue, and it has no scheduler.
    states = optimizer.state.values() if optimizer else ()
    steps = (state.get("step") for state in states if isinstance(state, dict))
    if not any(isinstance(step, int | float | torch.Tensor) and (torch.as_tensor(step) > 1).any() for step in steps):
        session.warn(
            "schedule-restarts",
            f"it had trained on {tokens:,} tokens and starts again at step 0, so a script that counts steps "
            "repeats its whole schedule on the trained model. Continue from the step that recover() returns, as in "
            "docs/guides/recovery.md, or from a checkpoint in $DILOCO_LEARNER_DIR, or use --max-tokens with "
            "diloco.ProgressLR",
        )
