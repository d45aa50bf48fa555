"""What the integrations assume of Lightning, under both of its names."""

from __future__ import annotations

from typing import Any

from diloco.integrations._frameworks.library import Library
from diloco.integrations._frameworks.torch import TORCH

_PRIVATE = {
    ":Trainer": "_data_connector _default_root_dir _logger_connector",
    ".callbacks:EarlyStopping": "_run_early_stopping_check",
    ".callbacks:ModelCheckpoint": "_find_last_checkpoints _monitor_candidates _save_last_checkpoint "
    "_save_topk_checkpoint",
    ".loggers:CSVLogger": "_root_dir _save_dir",
    ".loops.fit_loop:_FitLoop": "_combined_loader _combined_loader_states_to_load _data_fetcher _should_accumulate",
    ".loops.training_epoch_loop:_TrainingEpochLoop": "_batches_that_stepped",
    ".strategies:ModelParallelStrategy": "_save_distributed_checkpoint",
    ".trainer.call": "_call_callback_hooks _call_lightning_module_hook",
    ".trainer.connectors.data_connector:_DataConnector": "_prepare_dataloader",
}
LIGHTNING, PYTORCH_LIGHTNING = (
    Library(name, "2.5", "2.6.6", {package + place: names for place, names in _PRIVATE.items()}, "_hparams_name")
    for name, package in [("lightning", "lightning.pytorch"), ("pytorch_lightning", "pytorch_lightning")]
)


def check(trainer: Any) -> None:
    TORCH.check()
    is_renamed = any(one.__module__.startswith("lightning.") for one in type(trainer).__mro__)
    (LIGHTNING if is_renamed else PYTORCH_LIGHTNING).check()


def verdict_of(stopper: Any) -> dict[str, Any]:
    """Returns the attributes in which an EarlyStopping notes that it has stopped. The reason came with 2.6."""
    return {name: vars(stopper)[name] for name in ("stopped_epoch", "stopping_reason") if name in vars(stopper)}


def renew_patience(stopper: Any) -> None:
    vars(stopper).update({name: type(value)(0) for name, value in verdict_of(stopper).items()}, wait_count=0)
