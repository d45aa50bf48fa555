"""Loads a learner's newest checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader
from torchtitan.components.checkpointer.base import MODEL, TRAIN_STATE
from torchtitan.tools import filesystem


def load_newest(checkpointer: Any, load: Callable[[int], bool]) -> bool:
    """Loads the newest checkpoint, even if it has only the model.

    A run that gets a larger budget finds its last checkpoint. That usually has only the model, and torchtitan would
    fail on it. recover() brings the rest.
    """
    step = checkpointer._find_load_step()
    if step <= 0:
        return load(-1)
    folder = checkpointer._create_checkpoint_id(step)
    in_hf = not filesystem.isfile(filesystem.join(folder, ".metadata"))
    if not in_hf and f"{TRAIN_STATE}.step" in FsspecReader(folder).read_metadata().state_dict_metadata:
        return load(step)
    checkpointer.dcp_load(checkpointer.states[MODEL].state_dict(), folder, from_hf=in_hf, from_quantized=False)
    return True
