"""A script around Hugging Face's Trainer that knows nothing of learners. Its arguments are TrainingArguments, as JSON.

A sample's first token is its number.
"""

import json
import os
import sys

import datasets
import torch
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
)

SAMPLES = 240


def make(lora=False, stream=False, one_cycle=False, **given):
    usual = {"per_device_train_batch_size": 4, "learning_rate": 0.01, "use_cpu": True, "disable_tqdm": True}
    arguments = TrainingArguments("results/tuned", **usual | {"report_to": "none"} | given)
    model, tokenizer = AutoModelForCausalLM.from_pretrained("base"), AutoTokenizer.from_pretrained("base")
    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM")) if lora else model
    data = datasets.Dataset.from_list([{"input_ids": [n, *range(3 + n % 5)]} for n in range(SAMPLES)])
    optimizers = None, None
    if one_cycle:
        adamw = torch.optim.AdamW(model.parameters())
        optimizers = adamw, torch.optim.lr_scheduler.OneCycleLR(adamw, 0.01, arguments.max_steps)
    collator, train = (
        DataCollatorForLanguageModeling(tokenizer, mlm=False),
        data.to_iterable_dataset() if stream else data,
    )
    return Trainer(model, arguments, collator, train, data.select(range(8)), tokenizer, optimizers=optimizers)


if __name__ == "__main__":
    trainer = make(**json.loads(sys.argv[1]))
    trainer.train()
    trainer.save_model()
    trainer.save_state()
    if "PUSH" in os.environ:
        trainer.push_to_hub()
        trainer.model.push_to_hub("me/model")
        trainer.processing_class.push_to_hub("me/tokenizer")
