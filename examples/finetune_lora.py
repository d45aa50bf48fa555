"""A learner that fine-tunes a model with LoRA (peft): only the adapters travel, the base model never does.

diloco launch --learners 2 --setting sync_every=4 --out run examples/finetune_lora.py

The base must be the same on all learners; here it is random numbers from one seed, yours comes from_pretrained().
Needs: pip install transformers peft
"""

import argparse
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM

import diloco

LENGTH, BATCH = 64, 8

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=400, help="of all learners together")
parser.add_argument("--save", type=Path, help="a directory for the adapters")
parser.add_argument("--text", type=Path, default=argparse.__file__, help="a file to learn; default: Python source")
options = parser.parse_args()

torch.manual_seed(0)
config = LlamaConfig(
    vocab_size=256,
    hidden_size=64,
    intermediate_size=128,
    num_hidden_layers=2,
    num_attention_heads=4,
    max_position_embeddings=LENGTH,
    initializer_range=0.2,  # random features that adapters can use
)
adapters = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
model = get_peft_model(LlamaForCausalLM(config), adapters).to(device)
trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(trained, lr=1e-2), model)

rows = torch.tensor(list(options.text.read_bytes())).unfold(0, LENGTH, 16)
loader = DataLoader(rows, BATCH, shuffle=True, drop_last=True)
for step, batch in optimizer.batches(loader, steps=options.steps):
    batch = batch.to(device)
    loss = model(input_ids=batch, labels=batch).loss
    optimizer.zero_grad()
    loss.backward()
    torch.nn.utils.clip_grad_norm_(trained, 1.0)
    optimizer.report_loss(loss)  # for the run's page
    optimizer.step()
    print(f"step {step}: loss {loss.item():.4f}")

if options.save:  # One learner of each site comes here, with the final adapters.
    model.save_pretrained(options.save)
