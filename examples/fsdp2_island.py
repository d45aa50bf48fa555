"""An island: an FSDP2 job whose ranks hold a shard of the model each, and one learner of the run.

diloco launch --learners 2 --ranks 2 --out run examples/fsdp2_island.py

The script has the same three lines of diloco as one for a single process. Every rank sends and receives its own shard.
An island may have any number of ranks, on one host or several, and the islands of a run need not be alike.
"""

import argparse
import datetime
import os
from pathlib import Path

import torch
from torch import distributed, nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import diloco

BATCH, LENGTH, WIDTH = 8, 32, 64


class Net(nn.Module):
    """A small language model over bytes: the loss of rows of them."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(WIDTH, 256)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(LENGTH), persistent=False)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        logits = self.head(self.layers(self.embed(rows[:, :-1]), mask=self.mask, is_causal=True))
        return nn.functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=400, help="of all learners together")
parser.add_argument("--text", type=Path, default=argparse.__file__, help="a file to learn; default: Python source")
options = parser.parse_args()

device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
if device.type != "cpu":
    torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
backend = distributed.get_default_backend_for_device(device)  # NCCL on GPUs, and Gloo on a CPU
# The timeout is how long an island stands still when one of its ranks is lost, before it ends.
distributed.init_process_group(backend, timeout=datetime.timedelta(minutes=2))

torch.manual_seed(0)
model = Net()
mesh = distributed.init_device_mesh(device.type, (distributed.get_world_size(),))
for module in *model.layers.layers, model:
    fully_shard(module, mesh=mesh)
rows = torch.tensor(list(options.text.read_bytes())).unfold(0, LENGTH + 1, 1)
loader = DataLoader(rows, BATCH, sampler=DistributedSampler(rows), drop_last=True)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, fused=True)
optimizer = diloco.DiLoCoOptimizer(optimizer, model)  # after fully_shard(), on all ranks

for step, batch in optimizer.batches(loader, steps=options.steps):
    loss = model(batch.to(device))
    optimizer.zero_grad()
    loss.backward()
    optimizer.report_loss(loss)  # for the run's page
    optimizer.step()
    if distributed.get_rank() == 0:
        print(f"step {step}: loss {loss.item():.4f}")

distributed.destroy_process_group()
