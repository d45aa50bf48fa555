"""Which configurations can be a learner, and where each learner writes."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from torchtitan.tools import filesystem
from torchtitan.trainer import Trainer

from diloco._base.launch import this_launch


def refuse_unsupported(config: Any) -> None:
    kind = type(config)._owner
    if kind is not Trainer:
        what = f"{kind.__name__}. Choose a configuration of torchtitan's own Trainer"
    elif config.parallelism.pipeline_parallel_degree > 1:
        what = "pipeline parallelism. Set parallelism.pipeline_parallel_degree to 1"
    elif config.create_seed_checkpoint:
        what = "create_seed_checkpoint, which does not train. Run that with torchtitan.train"
    elif config.comm.backend != "default":
        what = f"comm.backend={config.comm.backend}. Pass --comm-backend default"
    elif config.optim.ema is not None:
        what = "optim.ema, which would follow only one learner's steps. Set it to None"
    elif getattr(config.dataloader, "balancer", None) is not None:
        what = "dataloader.balancer, which expects all readers of the data in one process group. Set it to None"
    else:
        return
    raise ValueError(f"torchtitan cannot be a learner with {what}")


def use_own_folders(config: Any) -> None:
    """Gives the learner output folders of its own.

    The learner's directory replaces the default folder, and a folder that the user chose gets one per learner.
    """
    name, own = this_launch().learner_id, this_launch().learner_dir
    if not name:
        raise ValueError(
            "expected DILOCO_LEARNER_ID, which keeps the learners' checkpoints apart; set it, or use diloco launch"
        )

    def apart(folder: str) -> str:
        return folder if own and Path(folder).is_relative_to(own) else str(filesystem.join(folder, name))

    checkpoint, given = config.checkpointer, config.dump_folder
    is_default = config.dump_folder == Trainer.Config.__dataclass_fields__["dump_folder"].default
    config.dump_folder = own if own and is_default else apart(config.dump_folder)
    if checkpoint is None:
        return
    common = filesystem.join(given, checkpoint.folder)
    if os.path.isabs(checkpoint.folder) or filesystem.is_remote(checkpoint.folder):
        checkpoint.folder = apart(checkpoint.folder)
    now = filesystem.join(config.dump_folder, checkpoint.folder)
    if not checkpoint.initial_load_path and _has_checkpoint(common) and not _has_checkpoint(now):
        raise ValueError(
            f"torchtitan alone would resume from {common}, and this learner keeps its checkpoints in {now}. To begin "
            "at one of those, set checkpointer.initial_load_path. Otherwise choose another --output-dir"
        )


def _has_checkpoint(folder: str) -> bool:
    return bool(filesystem.isdir(folder)) and any(entry.startswith("step-") for entry in filesystem.listdir(folder))
