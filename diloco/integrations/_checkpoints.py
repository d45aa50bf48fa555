"""Keeps a learner's part of a framework's checkpoint off the device, and small where the run has its own state."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from diloco._learner.recovery.save import Copies
from diloco.learner import runtime_of
from diloco.optimizer import DiLoCoOptimizer


def copies_for_checkpoint(optimizer: DiLoCoOptimizer) -> Copies:
    """Leaves out a large learner's unmerged updates. They are outdated a step later, and the run repeats lost ones."""
    return Copies.NONE if runtime_of(optimizer.learner).replica.state.economises else Copies.ON_THE_HOST


@contextmanager
def saving(optimizer: DiLoCoOptimizer, copies: Copies) -> Iterator[None]:
    """Applies to `state_dict()` and `outer_state()` within the block."""
    runtime = runtime_of(optimizer.learner)
    before, runtime.copies = runtime.copies, copies
    try:
        yield
    finally:
        runtime.copies = before


def load_outer_state(optimizer: DiLoCoOptimizer, folder: Path) -> None:
    """Loads the entry "outer" of a distributed checkpoint, with or without its copies."""
    from torch.distributed.checkpoint.filesystem import FileSystemReader
    from torch.distributed.checkpoint.state_dict_loader import load

    keys = FileSystemReader(folder).read_metadata().state_dict_metadata
    with saving(optimizer, Copies.ON_THE_HOST if any(key.startswith("outer.weights") for key in keys) else Copies.NONE):
        load({"outer": optimizer.outer_state()}, checkpoint_id=folder)
