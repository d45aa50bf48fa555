"""A Lightning Trainer as a learner. The LightningModule knows nothing of diloco.

diloco launch --learners 2 --out run examples/lightning_trainer.py

Needs: pip install lightning
"""

import argparse
import logging
from pathlib import Path

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from torch.utils.data import DataLoader, TensorDataset

from diloco.integrations.lightning import DiLoCoCallback

LENGTH, WIDTH = 16, 512
logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)

parser = argparse.ArgumentParser()
parser.add_argument("--syncer", metavar="HOST:PORT", help="not needed under diloco launch")
parser.add_argument("--learner-id", help="not needed under diloco launch")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--text", type=Path, default=argparse.__file__, help="a file to learn; default: Python source")
options = parser.parse_args()


class NextByte(LightningModule):
    """The next byte from the 16 before it."""

    def __init__(self) -> None:
        super().__init__()
        self.net = torch.nn.Sequential(
            torch.nn.Embedding(256, 32),
            torch.nn.Flatten(),
            torch.nn.Linear(LENGTH * 32, WIDTH),
            torch.nn.GELU(),
            torch.nn.Linear(WIDTH, WIDTH),
            torch.nn.GELU(),
            torch.nn.Linear(WIDTH, 256),
        )

    def training_step(self, batch, _):
        (rows,) = batch
        return torch.nn.functional.cross_entropy(self.net(rows[:, :-1]), rows[:, -1])

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=3e-3)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


class Report(Callback):
    def on_train_batch_end(self, trainer, module, outputs, batch, batch_index):
        print(f"step {trainer.global_step}: loss {outputs['loss'].item():.4f}")


rows = torch.tensor(list(options.text.read_bytes())).unfold(0, LENGTH + 1, 1)
data = DataLoader(TensorDataset(rows), batch_size=256, shuffle=True)
learner = DiLoCoCallback(options.syncer, learner_id=options.learner_id)
trainer = Trainer(
    max_steps=options.steps,
    gradient_clip_val=1.0,
    callbacks=[learner, Report()],
    accelerator="auto" if torch.cuda.is_available() else "cpu",
    devices=1,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(NextByte(), data)
