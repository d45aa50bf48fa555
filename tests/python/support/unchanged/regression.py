"""A small script for each framework that can resume and train again: regression.py KIND TRAININGS [CHECKPOINT]

An epoch has 32 steps. Of its 96 steps, the script notes each, and saves every 20th. With DATA=stream, the Trainer reads
a stream, and with DATA=uneven an epoch's last batch is short. With DATA=stateful, the loop's loader has a state.
The CHECKPOINT "last" is left to the framework to find, and with "glob" the Trainer's script looks for one itself.
"""

import io
import json
import os
import random
import sys
import time
from pathlib import Path

import numpy as np
import torch
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, IterableDataset

kind, trainings, checkpoint = sys.argv[1], int(sys.argv[2]), (sys.argv[3:] or [None])[0]
name = os.environ.get("DILOCO_LEARNER_ID", "alone")
torch.manual_seed(0)
data = os.environ.get("DATA")
rows = [{"x": row} for row in torch.randn({"stream": 512, "uneven": 125}.get(data, 128), 4)]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(rows)


class Net(torch.nn.Linear):
    main_input_name = "x"

    def __init__(self):
        super().__init__(4, 4)

    def forward(self, x):
        return {"loss": (super().forward(x) - x).square().mean()}


AVERAGE = Net()
FIRST_BIAS = AVERAGE.bias.max().item()


def note(optimizer, batch, **more):
    row = {"name": name, "training": training, "lr": optimizer.param_groups[0]["lr"], **more}
    row["adam_step"] = min((int(one["step"]) for one in optimizer.state.values()), default=0)
    row["noise"] = [torch.rand(()).item(), random.random(), np.random.random()]
    row["samples"] = batch["x"][:, 0].tolist()
    with io.FileIO("notes", "a") as file:  # Unlike open(), it reaches the real file in every learner.
        file.write(f"{json.dumps(row)}\n".encode())
    if Path("notes").read_text().count("learner-0") == int(os.environ.get("KILL_AT", -1)):
        if name == "learner-0":
            os.kill(os.getpid(), 9)
        time.sleep(1)  # It leaves steps for the killed learner, and goes on stepping as its donor.
    learners = int(os.environ.get("LEARNERS") or os.environ.get("DILOCO_SHARE", "0/1").partition("/")[2])
    while len({json.loads(line)["name"] for line in Path("notes").read_text().splitlines()}) < learners:
        time.sleep(0.05)  # They meet at their first step.
    time.sleep(0.03 * (name != "alone" and not training))


def count(average):
    """Stands in for the update of a moving average."""
    average.bias.data += 1
    return round(average.bias.max().item() - FIRST_BIAS)


def adam_and_schedule(model):
    adam = torch.optim.Adam(model.parameters(), 0.01)
    return adam, LambdaLR(adam, lambda step: max(0, 1 - step / 96))


def with_trainer():
    """Its second training uses the first Trainer again, and the third a new one."""
    from transformers import Trainer, TrainingArguments

    class Noting(Trainer):
        def training_step(self, *arguments):
            note(self.optimizer, arguments[1], annealed=self.state.global_step / 96, averaged=count(self.kept))
            return super().training_step(*arguments)

    plain = {"per_device_train_batch_size": 4, "learning_rate": 0.01, "report_to": "none", "use_cpu": True}
    plain |= {"max_steps": 96} if data == "stream" else {}
    while True:
        arguments = TrainingArguments(f"out{training}", save_steps=20, **plain)
        trainer = Noting(Net(), arguments, train_dataset=Stream() if data == "stream" else rows)
        trainer.kept = AVERAGE
        found = checkpoint == "last" or (checkpoint == "glob" and any(Path(arguments.output_dir).glob("checkpoint-*")))
        yield trainer.train(resume_from_checkpoint=found if checkpoint in ("last", "glob") else checkpoint)
        yield trainer.train()


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.kept = Net(), [AVERAGE]

        def training_step(self, batch):
            note(self.trainer.optimizers[0], batch, annealed=self.global_step / 96, averaged=count(self.kept[0]))
            return self.net(**batch)

        def configure_optimizers(self):
            adam, schedule = adam_and_schedule(self)
            return [adam], [{"scheduler": schedule, "interval": "step"}]

    while True:
        folder = None if data == "no dirpath" else f"out{training}"
        saver = lightning.pytorch.callbacks.ModelCheckpoint(
            folder, "{step}", every_n_train_steps=20, save_top_k=-1, save_last=True
        )
        limits = {"max_epochs": 3, "max_steps": int(os.environ.get("MAX_STEPS", -1))}
        trainer = lightning.Trainer(callbacks=[saver], logger=False, enable_progress_bar=False, **limits)
        yield trainer.fit(Module(), DataLoader(rows, 4, shuffle=True), ckpt_path=checkpoint)
        trainer.fit_loop.max_epochs += 3
        yield trainer.fit(Module(), DataLoader(rows, 4, shuffle=True))


def loop():
    from accelerate import Accelerator, DataLoaderConfiguration

    order = DataLoaderConfiguration(use_seedable_sampler=True, data_seed=7, use_stateful_dataloader=data == "stateful")
    accelerator, model = Accelerator(cpu=True, dataloader_config=order), Net()
    loader = DataLoader(rows, 4, shuffle=data != "stateful")
    model, loader, adam, schedule = accelerator.prepare(model, loader, *adam_and_schedule(model))
    done = int(checkpoint.rpartition("_")[2]) if checkpoint else 0
    if checkpoint:
        accelerator.load_state(checkpoint)
    (first, skipped), read = divmod(done, 32), None
    for epoch in range(first, 3):
        skips = epoch == first and skipped and data != "stateful"
        batches = accelerator.skip_first_batches(loader, skipped) if skips else loader
        total = 0.0
        for batch in batches:
            note(adam, batch, read=read, averaged=count(AVERAGE))
            total += 1.5
            accelerator.backward(model(**batch)["loss"])
            adam.step(), schedule.step(), adam.zero_grad()
            done += 1
            read = schedule.get_last_lr()[0]
            if done % 20 == 0:
                accelerator.save_state(f"out{training}/step_{done}")
        print(f"mean {total / len(loader):.3f}")


def with_accelerate():
    while True:
        yield loop()


each = globals()[f"with_{kind}"]()
for training in range(trainings):  # noqa: B007
    next(each)
