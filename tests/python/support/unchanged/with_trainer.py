"""Trains with Hugging Face's Trainer, and tests the model that it finds under the name of its output_dir."""

import os
from pathlib import Path

import counting_task as task
import datasets
from torch.utils.data import BatchSampler, DataLoader, RandomSampler
from transformers import EarlyStoppingCallback, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

options = task.options()
task.wait_if_late()
if options.get("one_gpu"):
    os.environ["CUDA_VISIBLE_DEVICES"] = "0"


class Neighbours(BatchSampler):
    def __iter__(self):
        return ([*range(first, first + task.BATCH)] for first in self.sampler if first % task.BATCH == 0)


class MarksEpochs(TrainerCallback):
    def on_epoch_end(self, args, state, control, **_):
        Path(args.output_dir, f"epoch-{state.epoch - 1:g}").touch()


class Noting(Trainer):
    def training_step(self, model, inputs, *more):
        task.note(inputs, self.optimizer)
        if options.get("one_gpu"):
            assert model.config.hidden_size and os.environ["CUDA_VISIBLE_DEVICES"] == f"9{task.NAME[-1]}"
        return super().training_step(model, inputs, *more)

    def get_train_dataloader(self):
        if not options.get("sampler"):
            return super().get_train_dataloader()
        return self.accelerator.prepare(
            DataLoader(rows, batch_sampler=Neighbours(RandomSampler(rows), task.BATCH, False))
        )


usual = {"num_train_epochs": task.EPOCHS, "per_device_train_batch_size": task.BATCH, "learning_rate": task.RATE}
usual |= {"report_to": "none"}
usual |= {"use_cpu": True, "disable_tqdm": True, "per_device_eval_batch_size": 128, "eval_strategy": "epoch"}
arguments, rows = TrainingArguments("tuned", **usual | options.get("arguments", {})), task.make_rows()
data = datasets.Dataset.from_list(rows).shuffle(0 if "fsdp2" in options else None)  # torchrun seeds no ranks.
trainer = Noting(task.make_model(), arguments, train_dataset=data, eval_dataset=task.HELD_OUT)
trainer.is_fsdp_enabled |= task.select_fsdp2(trainer.accelerator)
if options.get("marks"):
    trainer.add_callback(MarksEpochs)
if options.get("stops") == task.NAME:
    trainer.add_callback(EarlyStoppingCallback(1, 100))
trainer.save_metrics("train", trainer.train().metrics)
trainer.save_state()
trainer.save_model()
trainer.save_model("final")
trainer.accelerator.wait_for_everyone()
task.write_result(LlamaForCausalLM.from_pretrained("tuned"))
