"""What the sites of sites_world.py train: a model that counts its batches, in a loop or in a Hugging Face Trainer.

Each rank appends what it does to notes.jsonl and batches.jsonl, and the test steers it through files in orders/.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
from counting import BatchCounter
from torch import distributed

import diloco
from diloco._base import footprint
from diloco._learner.data.order import permutation

NAME, RANK, ISLAND = os.environ["DILOCO_LEARNER_ID"], int(os.environ["RANK"]), os.environ["WORLD_SIZE"] != "1"
PAUSE_S = 0.05  # It leaves the cores to the launchers.
BATCHES, BATCH, TOKENS = 40_000, 2, 256
SAMPLES = permutation(BATCHES * BATCH, 0).argsort().tolist()  # Each is its own position in the shuffled epoch.
RATE, FINAL = 0.01, 0.5


def note(event: str, file: str = "notes.jsonl", **more: object) -> None:
    with open(file, "a") as notes:
        notes.write(json.dumps({"event": event, "learner": NAME, "rank": RANK, "pid": os.getpid()} | more) + "\n")


def order(name: str) -> int:
    try:
        return int(Path("orders", name).read_text())
    except FileNotFoundError:
        return 0


def fail_if_ordered() -> None:
    if order(f"fail-{os.getpid()}") or order("mistake"):
        note("fails")
        raise RuntimeError("the test has ordered this error")


class Model(BatchCounter):
    steps = 0

    def forward(self, input_ids: torch.Tensor, samples: torch.Tensor) -> dict[str, torch.Tensor]:
        fail_if_ordered()
        if not self.steps:
            note("trains")
        self.steps += 1
        with open("numbers", "ab", buffering=0) as numbers:
            numbers.write(b".")
            number = numbers.tell() - 1
        scheduled = round(order("budget") * (1 - adam.param_groups[0]["lr"] / RATE) / (1 - FINAL))
        facts = {"number": number, "samples": samples.tolist(), "tokens": input_ids.numel(), "scheduled": scheduled}
        note("batch", "batches.jsonl", **facts)
        time.sleep(PAUSE_S)
        return {"loss": super().forward(number)}


def collate(samples: list[int]) -> dict[str, torch.Tensor]:
    return {"input_ids": torch.zeros(1).expand(1, order("tokens") or TOKENS), "samples": torch.tensor(samples)}


def train_in_a_loop() -> None:
    loader = diloco.data.ShareLoader(SAMPLES, diloco.data.share(), BATCH, collate_fn=collate)
    optimizer = diloco.DiLoCoOptimizer(adam, model)
    schedule = diloco.ProgressLR(optimizer, 0, "linear", FINAL)
    optimizer.recover(data=loader)
    for batch in loader:
        if optimizer.finished or order(f"finish-{os.getpid()}"):
            break
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.add_tokens(batch["input_ids"].numel())
        optimizer.step()
        schedule.step()
    optimizer.close(finish=True)


def train_in_a_trainer() -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Finish(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= bool(order(f"finish-{os.getpid()}"))

    schedule = {"lr_scheduler_type": "polynomial", "lr_scheduler_kwargs": {"lr_end": FINAL * RATE}}
    plain = {"use_cpu": True, "disable_tqdm": True, "save_strategy": "no", "remove_unused_columns": False}
    arguments = TrainingArguments("out", per_device_train_batch_size=BATCH, seed=0, **schedule, **plain)
    Trainer(model, arguments, collate, SAMPLES, callbacks=[Finish()], optimizers=(adam, None)).train()


model, has_trainer = Model(BATCHES - order("mistake")), "trainer" in sys.argv
if "large" in sys.argv:
    footprint.LARGE = 1
    model.ballast = torch.nn.Parameter(torch.zeros(1 << 18))  # The syncer paces its writes from 1 MiB on.
if ISLAND and not has_trainer:
    from torch.distributed.fsdp import fully_shard

    distributed.init_process_group("gloo")
    fully_shard(model)
adam = torch.optim.Adam(model.parameters(), RATE, betas=(0.0, 0.0))  # A momentum would bring dropped batches back.
train_in_a_trainer() if has_trainer else train_in_a_loop()
note("finished")
for _ in range(10 * order("afterwork")):  # It is as idle as a script that waits for a service.
    time.sleep(0.1)
    fail_if_ordered()
note("done")
if ISLAND:
    distributed.destroy_process_group()
