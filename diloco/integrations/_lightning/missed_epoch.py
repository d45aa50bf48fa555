"""Ends the last epoch for a Lightning script whose learner has returned after it."""

from __future__ import annotations

import sys
from typing import Any

import torch

from diloco._loop.handle import LearnerHandle
from diloco._loop.peers import last_metrics
from diloco.integrations._lightning.trainer import is_a


def end_missed_epoch(trainer: Any, learner: LearnerHandle) -> None:
    """Validates and saves the last weights. All ranks call it together."""
    if trainer.enable_validation:
        trainer.validating = True
        trainer.fit_loop.epoch_loop.val_loop.run()
        trainer.training = True
    _save(trainer, learner)
    _call_hooks(trainer, learner)


def savers_of(trainer: Any) -> list[Any]:
    return [one for one in trainer.checkpoint_callbacks if is_a(one, "ModelCheckpoint")]


def _save(trainer: Any, learner: LearnerHandle) -> None:
    # This learner has made no step, so the metrics of the training come from those that have finished it.
    reported = {name: torch.tensor(value) for name, value in last_metrics(learner).items()}
    for saver in savers_of(trainer):
        metrics = reported | saver._monitor_candidates(trainer)
        if saver.monitor in (None, *metrics):
            saver._save_topk_checkpoint(trainer, metrics)
        else:
            text = f"the last value of '{saver.monitor}' is unknown, so its best checkpoint may be an older one"
            learner.warn("files-not-kept", text)
        saver._save_last_checkpoint(trainer, metrics)


def _call_hooks(trainer: Any, learner: LearnerHandle) -> None:
    """Lets the script write its own files for the epoch. What it logs rests on no batch, and is dropped."""
    call = sys.modules[type(trainer.fit_loop).__module__].call  # of `lightning` or of `pytorch_lightning`
    try:
        call._call_callback_hooks(trainer, "on_train_epoch_end", monitoring_callbacks=False)
        call._call_lightning_module_hook(trainer, "on_train_epoch_end")
    except Exception as error:  # It may expect the outputs of training steps.
        text = "the last epoch has ended without this learner, so what on_train_epoch_end() saves may be missing"
        learner.warn("files-not-kept", f"{text}: {error!r}")
    trainer._logger_connector.reset_results()
