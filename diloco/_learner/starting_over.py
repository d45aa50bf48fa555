"""Warns when `diloco launch` has started a learner again, and its script begins at step 0."""

from __future__ import annotations

from contextlib import suppress

import torch

from diloco._learner.context import LearnerContext
from diloco.config import launched
from diloco.recovery.trained import tokens_of_earlier_lives


def tokens_before_restart(context: LearnerContext) -> int:
    """It asks the syncer, so it belongs to joining and not to a step."""
    if launched() and context.rank == 0 and not _is_new_or_away(context):
        with suppress(ConnectionError, ValueError):
            return tokens_of_earlier_lives(context)
    return 0


def _is_new_or_away(context: LearnerContext) -> bool:
    stats = context.native.stats()
    is_new = context.has_global_weights() and not any(merges for _, merges in stats["versions"])
    return is_new or stats["state"] not in ("training", "joining")


def warn_if_starting_over(context: LearnerContext, earlier_tokens: int) -> None:
    """In the first step. The script may have loaded its optimizer's state before it wrapped it."""
    groups = context.state.optimizer.param_groups if context.state.optimizer else []
    if context.readers and not any("initial_lr" in group for group in groups):
        return  # Its data continue, and it has no scheduler.
    states = context.state.optimizer.state.values() if context.state.optimizer else ()
    steps = (state.get("step") for state in states if isinstance(state, dict))
    if not any(isinstance(step, int | float | torch.Tensor) and (torch.as_tensor(step) > 1).any() for step in steps):
        context.warn(
            "schedule-restarts",
            f"it had trained on {earlier_tokens:,} tokens and starts again at step 0, so a script that counts steps "
            "repeats its whole schedule on the trained model. Resume from a checkpoint in $DILOCO_LEARNER_DIR, or use "
            "--max-tokens with diloco.ProgressLR",
        )
