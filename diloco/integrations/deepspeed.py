"""A DeepSpeed engine with ZeRO stage 1, 2 or 3 as a learner.

engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)
optimizer = diloco.integrations.deepspeed.join(engine, tokens=lambda: TOKENS_PER_STEP)
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from diloco.integrations._frameworks.deepspeed import DEEPSPEED
from diloco.integrations._frameworks.library import require_series
from diloco.integrations._frameworks.torch import TORCH
from diloco.integrations._zero.engine import EngineOptimizer
from diloco.integrations._zero.partitions import refuse_unsupported
from diloco.optimizer import DiLoCoOptimizer

require_series(DEEPSPEED)


def join(
    engine: Any, syncer: str | None = None, *, tokens: Callable[[], int] | None = None, **options: Any
) -> DiLoCoOptimizer:
    """Makes all ranks of `engine` one learner, whose steps `engine.step()` makes. Load a checkpoint before this call.

    Each rank synchronises its own part of the float32 master weights, so other learners need float32 parameters or
    `masters=`. Where ZeRO cuts a tensor inside a row, a rank keeps a second copy of its part of that tensor.

    The result counts tokens, recovers, takes a scheduler and closes like any `DiLoCoOptimizer`. It has no `step()` and
    runs no hooks, and all ranks enter its `global_weights()` together. Its `state_dict()` has only this rank's unmerged
    updates and counters, because the engine's checkpoints have the rest. A step that ZeRO skips still counts.

    Args:
        engine: The first result of `deepspeed.initialize()`.
        syncer: The syncer's address, as for `Learner`.
        tokens: A function that returns this rank's tokens of a whole step, as for `DiLoCoOptimizer`.
        **options: The keyword arguments of `Learner`, except `island` and `masters`.

    Raises:
        ValueError: The engine uses NVMe or another feature that docs/reference/stacks.md lists as refused.
    """
    if not hasattr(engine, "zero_optimization_stage"):
        raise TypeError(f"expected the engine that deepspeed.initialize() returns first, got {type(engine).__name__}")
    if given := sorted(options.keys() & {"island", "masters"}):
        raise TypeError(f"join() takes the ranks and the master weights from the engine; leave out {given[0]}=")
    TORCH.check()
    DEEPSPEED.check()
    refuse_unsupported(engine)
    return EngineOptimizer(engine, syncer, tokens, options)
