"""A script for Hugging Face's Trainer that knows nothing of diloco. Only its times matter, so its tokens are noise."""

from __future__ import annotations

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed

from benchmarks.gpu.journal import read_order


def main() -> None:
    job, journal, order = read_order()

    class NoteSteps(TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, *_: object, **__: object) -> None:
            journal.note("step")

    set_seed(0)
    on_gpu, heads = torch.cuda.is_available(), job.width // 64
    config = LlamaConfig(
        vocab_size=job.vocabulary,
        hidden_size=job.width,
        intermediate_size=job.width * 11 // 4,
        num_hidden_layers=job.layers,
        num_attention_heads=heads,
        num_key_value_heads=heads if heads < 32 else 8,
        tie_word_embeddings=True,
        use_cache=False,
    )
    with torch.device("cuda" if on_gpu else "cpu"):
        model = LlamaForCausalLM(config)
    rows = torch.randint(job.vocabulary, (2 * job.steps * job.batch, job.length))
    dataset = [{"input_ids": row, "labels": row} for row in rows]
    arguments = TrainingArguments(
        order["output"],
        max_steps=job.steps,
        per_device_train_batch_size=job.batch,
        learning_rate=3e-4,
        warmup_steps=job.steps // 10,
        bf16=on_gpu,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=dataset, callbacks=[NoteSteps()])
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
