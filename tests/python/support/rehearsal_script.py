"""What the sites of rehearsal.py train: a plain Trainer script with bf16 and FSDP2, which sleeps through its steps.

Its arguments are the parameters, and the seconds of a step and of an evaluation. It keeps the records of
sites_script.py, and takes orders in the same way.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
from accelerate import DistributedType, FullyShardedDataParallelPlugin, PartialState
from counting import BatchCounter
from scheduling import keep_gloo_from_spinning
from torch import distributed
from transformers import Trainer, TrainerCallback, TrainingArguments

from diloco._base import footprint
from diloco._learner.data.order import permutation

PARAMETERS, STEP_S, EVALUATION_S = map(float, sys.argv[1:])
BATCHES, BATCH, TOKENS, MATRICES, ROWS = 20_000, 2, 16, 32, 32
SAMPLES = permutation(BATCHES * BATCH, 0).argsort().tolist()  # Each is its own position in the shuffled epoch.
RATE, FINAL, FOREIGN = 1e-3, 0.5, 100.0


def note(event: str, file: str = "notes.jsonl", **more: object) -> None:
    who = {"learner": os.environ["DILOCO_LEARNER_ID"], "rank": int(os.environ["RANK"]), "pid": os.getpid()}
    with open(file, "a") as notes:
        notes.write(json.dumps({"event": event} | who | more) + "\n")


def order(name: str) -> int:
    return int(file.read_text()) if (file := Path("orders", name)).exists() else 0


class Model(BatchCounter):
    """Its matrices are ballast. Once the run has begun, they start far from its weights, so that a leftover shows."""

    def __init__(self) -> None:
        super().__init__(BATCHES)
        shape = ROWS, int(PARAMETERS) // (MATRICES * ROWS)
        self.matrices = torch.nn.ParameterList(
            0.02 * torch.randn(shape) + FOREIGN * order("begun") for _ in range(MATRICES)
        )
        self.ends_at = 0.0

    def forward(self, input_ids: torch.Tensor, samples: torch.Tensor) -> dict[str, torch.Tensor]:
        if not self.training:
            time.sleep(EVALUATION_S)
            return {"loss": self.matrices[0].sum()}
        if not self.ends_at:
            foreign = sum(bool(one.max() > FOREIGN / 2) for one in self.matrices)
            adam_steps = min((int(one["step"]) for one in trainer.optimizer.state.values()), default=0)
            note("trains", foreign=foreign, adam_steps=adam_steps, dtype=str(self.matrices[0].dtype))
        with open("numbers", "ab", buffering=0) as numbers:
            numbers.write(b".")
            number = numbers.tell() - 1
        scheduled = round(order("budget") * (1 - trainer.optimizer.param_groups[0]["lr"] / RATE) / (1 - FINAL))
        facts = {"number": number, "samples": samples.tolist(), "tokens": input_ids.numel(), "scheduled": scheduled}
        note("batch", "batches.jsonl", **facts)
        time.sleep(max(0.0, self.ends_at - time.monotonic()) if self.ends_at else STEP_S)
        self.ends_at = time.monotonic() + STEP_S
        noise = torch.randn(self.matrices[0].shape, generator=torch.Generator().manual_seed(number))
        return {"loss": super().forward(number) + (sum(self.matrices) * noise).mean()}


class EvaluateOnOrder(TrainerCallback):
    is_done = False

    def on_step_end(self, args, state, control, **_):
        distributed.broadcast(ordered := torch.tensor(order(f"evaluate-{os.getpid()}")), 0)
        control.should_evaluate |= bool(ordered) and not self.is_done

    def on_evaluate(self, *_, **__):
        self.is_done = True
        note("evaluated")


def collate(samples: list[int]) -> dict[str, torch.Tensor]:
    return {"input_ids": torch.zeros(1).expand(1, order("tokens") or TOKENS), "samples": torch.tensor(samples)}


def select_fsdp2() -> None:
    """Stands in for GPUs, since accelerate selects FSDP only there."""
    state = trainer.accelerator.state
    state.distributed_type = PartialState().distributed_type = DistributedType.FSDP
    state.fsdp_plugin = FullyShardedDataParallelPlugin(fsdp_version=2, sync_module_states=False)
    state.fsdp_plugin.set_mixed_precision("bf16")
    trainer.is_fsdp_enabled = True


footprint.LARGE //= 1000  # as the model, the link and the disks
keep_gloo_from_spinning()
torch.manual_seed(0)
arguments = TrainingArguments(
    "out",
    bf16=True,
    use_cpu=True,
    per_device_train_batch_size=BATCH,
    learning_rate=RATE,
    adam_beta1=0.0,  # A momentum would bring dropped batches back.
    lr_scheduler_type="polynomial",
    lr_scheduler_kwargs={"lr_end": FINAL * RATE},
    seed=0,
    save_strategy="no",
    prediction_loss_only=True,
    remove_unused_columns=False,
    disable_tqdm=True,
)
trainer = Trainer(Model(), arguments, collate, SAMPLES, SAMPLES[:BATCH], callbacks=[EvaluateOnOrder()])
select_fsdp2()
trainer.train()
note("finished")
note("done")
distributed.destroy_process_group()
