"""A small script for each framework that can resume and train again: regression.py KIND TRAININGS [CHECKPOINT]

An epoch has 32 steps. Of its 96 steps, the script notes each, and saves at least the 40th.
"""

import io
import json
import os
import sys
import time
from pathlib import Path

import torch
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

kind, trainings, checkpoint = sys.argv[1], int(sys.argv[2]), (sys.argv[3:] or [None])[0]
name, training = os.environ.get("DILOCO_LEARNER_ID", "alone"), 0
torch.manual_seed(0)
rows = [{"x": row} for row in torch.randn(128, 4)]


class Net(torch.nn.Linear):
    main_input_name = "x"

    def __init__(self):
        super().__init__(4, 4)

    def forward(self, x):
        return {"loss": (super().forward(x) - x).square().mean()}


def note(optimizer, **more):
    row = {"name": name, "training": training, "lr": optimizer.param_groups[0]["lr"], **more}
    row["adam_step"] = min((int(one["step"]) for one in optimizer.state.values()), default=0)
    with io.FileIO("notes", "a") as file:  # Unlike open(), it reaches the real file in every learner.
        file.write(f"{json.dumps(row)}\n".encode())
    if name == "learner-0" and Path("notes").read_text().count(name) == int(os.environ.get("KILL_AT", 0)):
        os.kill(os.getpid(), 9)
    learners = int(os.environ.get("DILOCO_SHARE", "0/1").partition("/")[2])
    while len({json.loads(line)["name"] for line in Path("notes").read_text().splitlines()}) < learners:
        time.sleep(0.05)  # They meet at their first step.
    time.sleep(0.03 * (name != "alone" and not training))


def adam_and_schedule(model):
    adam = torch.optim.Adam(model.parameters(), 0.01)
    return adam, LambdaLR(adam, lambda step: max(0, 1 - step / 96))


def with_trainer():
    """Its second training uses the first Trainer again, and the third a new one."""
    from transformers import Trainer, TrainingArguments

    class Noting(Trainer):
        def training_step(self, *arguments):
            note(self.optimizer)
            return super().training_step(*arguments)

    plain = {"per_device_train_batch_size": 4, "learning_rate": 0.01, "report_to": "none", "use_cpu": True}
    while True:
        trainer = Noting(Net(), TrainingArguments(f"out{training}", save_steps=20, **plain), train_dataset=rows)
        yield trainer.train(resume_from_checkpoint=checkpoint == "last" or checkpoint)
        yield trainer.train()


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch):
            note(self.trainer.optimizers[0])
            return self.net(**batch)

        def configure_optimizers(self):
            adam, schedule = adam_and_schedule(self)
            return [adam], [{"scheduler": schedule, "interval": "step"}]

    while True:
        saver = lightning.pytorch.callbacks.ModelCheckpoint(
            f"out{training}", "{step}", every_n_train_steps=20, save_top_k=-1
        )
        trainer = lightning.Trainer(max_epochs=3, callbacks=[saver], logger=False, enable_progress_bar=False)
        yield trainer.fit(Module(), DataLoader(rows, 4, shuffle=True), ckpt_path=checkpoint)
        trainer.fit_loop.max_epochs += 3
        yield trainer.fit(Module(), DataLoader(rows, 4, shuffle=True))


def loop():
    from accelerate import Accelerator

    accelerator, model = Accelerator(cpu=True), Net()
    model, loader, adam, schedule = accelerator.prepare(model, DataLoader(rows, 4), *adam_and_schedule(model))
    done = 40 if checkpoint else 0
    if checkpoint:
        accelerator.load_state(checkpoint)
    (first, skipped), read = divmod(done, 32), None
    for epoch in range(first, 3):
        batches = accelerator.skip_first_batches(loader, skipped) if epoch == first and skipped else loader
        for batch in batches:
            note(adam, read=read)
            accelerator.backward(model(**batch)["loss"])
            adam.step(), schedule.step(), adam.zero_grad()
            done, read = done + 1, schedule.get_last_lr()[0]
            if done == 40:
                accelerator.save_state(f"out{training}/step_40")


def with_accelerate():
    yield loop()
    yield loop()
    yield loop()


def train():
    global training
    if training < trainings:  # A loop here would count as a loop over epochs.
        next(each)
        training += 1
        train()


each = globals()[f"with_{kind}"]()
train()
