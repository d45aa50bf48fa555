"""A Trainer script that does not name diloco, and trains a small model until it is stopped.

Each rank writes the device of its model to the file `device-PID`.
"""

import os
from pathlib import Path

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments


class Counting(torch.utils.data.Dataset[dict[str, torch.Tensor]]):
    """Each token is one more than the last."""

    def __len__(self) -> int:
        return 1 << 20

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        tokens = torch.arange(index, index + 16) % 64
        return {"input_ids": tokens, "labels": tokens}


class NotesDevice(TrainerCallback):  # type: ignore[misc]
    def on_train_begin(self, *_: object, **__: object) -> None:
        device = next(model.parameters()).device
        name = f"cuda {torch.cuda.get_device_properties(device).uuid}" if device.type == "cuda" else "cpu"
        Path(f"device-{os.getpid()}").write_text(name)


sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(vocab_size=64, **sizes))
has_gpu = torch.cuda.is_available()
arguments = TrainingArguments(
    "tuned",
    max_steps=1_000_000,
    learning_rate=3e-3,
    bf16=has_gpu and torch.cuda.is_bf16_supported(including_emulation=False),
    use_cpu=not has_gpu,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
Trainer(model, arguments, train_dataset=Counting(), callbacks=[NotesDevice()]).train()
