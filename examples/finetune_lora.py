"""A learner that fine-tunes a model with LoRA (peft): only the adapters travel, the base model never does.

diloco launch --learners 2 --setting sync_every=4 --out run examples/finetune_lora.py

The base must be the same on all learners; here it is random numbers from one seed, yours comes from_pretrained().
Needs: pip install transformers peft
"""

import argparse
import tempfile
from itertools import chain, islice, repeat
from pathlib import Path

import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM

import diloco

LENGTH, BATCH = 64, 8

parser = argparse.ArgumentParser()
parser.add_argument("--syncer", metavar="HOST:PORT", help="not needed under diloco launch")
parser.add_argument("--learner-id", help="not needed under diloco launch")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--text", type=Path, default=argparse.__file__, help="a file to learn; default: Python source")
options = parser.parse_args()


def make_base() -> LlamaForCausalLM:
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
    return LlamaForCausalLM(config)


model = get_peft_model(make_base(), LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"))
device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
model.to(device)
trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
inner = torch.optim.AdamW(trained, lr=1e-2)
optimizer = diloco.DiLoCoOptimizer(inner, model, options.syncer, learner_id=options.learner_id)

rows = torch.tensor(list(options.text.read_bytes())).unfold(0, LENGTH, 16)
loader = diloco.data.ShareLoader(rows, diloco.data.share(), BATCH, drop_last=True)
optimizer.recover(data=loader)  # after a restart, the data and the optimizer continue
for step, batch in enumerate(islice(chain.from_iterable(repeat(loader)), options.steps), 1):  # epoch after epoch
    batch = batch.to(device)
    loss = model(input_ids=batch, labels=batch).loss
    optimizer.zero_grad()
    loss.backward()
    torch.nn.utils.clip_grad_norm_(trained, 1.0)
    optimizer.add_tokens(batch.numel())
    optimizer.report_loss(loss)  # for the syncer's page
    optimizer.step()
    print(f"step {step}: loss {loss.item():.4f}")
    if optimizer.finished:  # the run's token budget is spent
        break
optimizer.close(finish=True)  # the model has the global adapters now

# They are saved in peft's own form.
travelled = optimizer.learner.anchor_state_dict()
every = sum(parameter.numel() for parameter in model.parameters())
print(f"{sum(map(torch.numel, travelled.values())):,} of {every:,} parameters travelled")
with tempfile.TemporaryDirectory() as folder:
    model.save_pretrained(folder)
    again = PeftModel.from_pretrained(make_base(), folder, torch_device="cpu").state_dict()
    assert all(torch.equal(values.cpu(), again[name]) for name, values in travelled.items())
