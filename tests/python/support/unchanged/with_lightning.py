"""Trains with Lightning, and tests its last checkpoint."""

import importlib
import os
from pathlib import Path

import counting_task as task
import datasets
import torch
from torch.optim.lr_scheduler import OneCycleLR, StepLR
from torch.utils.data import DataLoader
from transformers import get_scheduler

options = task.options()
pl = importlib.import_module(options.get("package", "lightning.pytorch"))


class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = task.make_model()

    def on_fit_start(self):
        self.limits = self.trainer.max_epochs, self.trainer.max_steps

    def training_step(self, batch):
        assert (self.trainer.max_epochs, self.trainer.max_steps) == self.limits
        task.note(batch, self.trainer.optimizers[0])
        self.log("rate", self.trainer.optimizers[0].param_groups[0]["lr"])
        return self.model(**batch).loss

    def validation_step(self, batch):
        self.log("val_loss", self.model(**batch).loss, sync_dist=True)

    def on_train_epoch_end(self):
        if options.get("marks"):
            self.log("epochs", self.current_epoch + 1.0)
            (folder := Path(self.trainer.checkpoint_callback.dirpath)).mkdir(exist_ok=True)
            (folder / f"epoch-{self.current_epoch}").touch()

    def configure_optimizers(self):
        adamw = torch.optim.AdamW(self.parameters(), task.RATE)
        if options.get("by_epoch"):
            return [adamw], [StepLR(adamw, 1, 0.5)]
        steps = self.trainer.estimated_stepping_batches
        if options.get("linear"):
            scheduler = get_scheduler("linear", adamw, 5, steps)
        else:
            scheduler = OneCycleLR(adamw, task.RATE, steps)
        return [adamw], [{"scheduler": scheduler, "interval": "step"}]


task.wait_if_late()
criterion = {"monitor": options.get("monitor", "val_loss"), "mode": options.get("mode", "min")}
callbacks = [pl.callbacks.ModelCheckpoint("tuned", "best", **criterion), pl.callbacks.ModelCheckpoint()]
if options.get("stops") == task.NAME:
    callbacks.append(pl.callbacks.EarlyStopping("val_loss", 100, 1))
usual = {"max_epochs": task.EPOCHS, "accelerator": "cpu", "devices": 1, "enable_progress_bar": False}
if options.get("fp16"):  # Lightning makes a scaler only for a GPU. This one overflows in the first steps.
    usual["plugins"] = pl.plugins.MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=2.0**24))
trainer = pl.Trainer(callbacks=callbacks, logger=pl.loggers.CSVLogger("."), **usual | options.get("arguments", {}))
rows, streams = task.make_rows(), options.get("stream", False)
rows = datasets.Dataset.from_list(rows).to_iterable_dataset().with_format("torch") if streams else rows
trainer.fit(Module(), DataLoader(rows, task.BATCH, shuffle=not streams), DataLoader(task.HELD_OUT, 128))
if "LATE" in os.environ:
    assert {"rate", "val_loss"} <= trainer.callback_metrics.keys() & trainer.logged_metrics.keys()
trainer.save_checkpoint("final.ckpt")
Module.load_from_checkpoint("tuned/best.ckpt")
task.write_result(Module.load_from_checkpoint("final.ckpt").model)
