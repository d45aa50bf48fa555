"""A plain Trainer script whose loss stays flat at first, so that it needs successive steps rather than more data.

    python -m benchmarks.quality.majority SEED
    diloco launch --trainer --out build/majority-SEED -m benchmarks.quality.majority SEED

A tiny BERT learns whether most of nine random tokens come from the upper half of its vocabulary.
"""

from __future__ import annotations

import argparse
import time
from typing import Any

import torch
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainerCallback, TrainingArguments

VOCABULARY, LENGTH, FLIPPED, BATCH, STEP_S = 40, 9, 0.1, 32, 0.2


class SlowSteps(TrainerCallback):
    """Stands in for an accelerator, which leaves the cores to the syncer."""

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        time.sleep(STEP_S)


def samples(count: int) -> list[dict[str, torch.Tensor]]:
    rows = torch.randint(VOCABULARY, (count, LENGTH))
    labels = ((rows >= VOCABULARY // 2).sum(1) > LENGTH // 2) ^ (torch.rand(count) < FLIPPED)
    return [{"input_ids": row, "labels": label} for row, label in zip(rows, labels.long(), strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seed", type=int)
    torch.manual_seed(seed := parser.parse_args().seed)
    config = BertConfig(
        vocab_size=VOCABULARY, hidden_size=32, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2
    )
    model, data, held_out = BertForSequenceClassification(config), samples(40 * BATCH), samples(2000)
    arguments = TrainingArguments(
        "build/majority",
        num_train_epochs=5,
        per_device_train_batch_size=BATCH,
        learning_rate=2e-3,
        warmup_steps=10,
        save_strategy="no",
        seed=seed,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=held_out, callbacks=[SlowSteps()])
    trainer.train()
    print(f"The held-out loss is {trainer.evaluate()['eval_loss']:.3f}.")


if __name__ == "__main__":
    main()
