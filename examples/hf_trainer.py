"""A Hugging Face Trainer as a learner. The model is made from a config object, so nothing is downloaded.

diloco launch --learners 2 --out run examples/hf_trainer.py

Needs: pip install transformers accelerate
"""

import argparse
import tempfile
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, PrinterCallback, Trainer, TrainerCallback, TrainingArguments

from diloco.integrations.transformers import join

LENGTH = 64

parser = argparse.ArgumentParser()
parser.add_argument("--syncer", metavar="HOST:PORT", help="not needed under diloco launch")
parser.add_argument("--learner-id", help="not needed under diloco launch")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--text", type=Path, default=argparse.__file__, help="a file to learn; default: Python source")
options = parser.parse_args()

config = LlamaConfig(
    vocab_size=256,
    hidden_size=64,
    intermediate_size=128,
    num_hidden_layers=2,
    num_attention_heads=4,
    max_position_embeddings=LENGTH,
)
model = LlamaForCausalLM(config)
rows = torch.tensor(list(options.text.read_bytes())).unfold(0, LENGTH, 16)
data = [{"input_ids": row, "labels": row} for row in rows]


class Report(TrainerCallback):
    def on_log(self, args, state, control, logs, **_):
        if "loss" in logs:
            print(f"step {state.global_step}: loss {logs['loss']:.4f}")


with tempfile.TemporaryDirectory() as folder:
    arguments = TrainingArguments(
        folder,
        max_steps=options.steps,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        learning_rate=3e-3,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        use_cpu=not torch.accelerator.is_available(),
        disable_tqdm=True,
        log_level="error",
        ddp_find_unused_parameters=False,
    )
    trainer = Trainer(model=model, args=arguments, train_dataset=data, callbacks=[Report()])
    trainer.remove_callback(PrinterCallback)
    join(trainer, options.syncer, learner_id=options.learner_id)
    trainer.train()
    trainer.save_model()  # train() has left the global weights in the model
