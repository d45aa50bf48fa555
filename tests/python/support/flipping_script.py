"""A script for `diloco launch`. Weights of learner-1 are corrupted, once, when the file `flip` appears in the directory
that it is given. Its steps count a million tokens once the file `hurry` is there."""

import sys
import time
from pathlib import Path

import torch
from byte_task import TRAIN, Network

import diloco

directory, (share, _) = Path(sys.argv[1]), diloco.data.share()
model = Network()
torch.manual_seed(share)
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters(), lr=3e-3), model)
while True:
    optimizer.zero_grad()
    model(TRAIN[torch.randint(len(TRAIN), (32,))]).backward()
    optimizer.add_tokens(10**6 if (directory / "hurry").exists() else 1)
    optimizer.step()
    if share == 1 and (directory / "flip").exists():
        (directory / "flip").unlink()
        for parameter in (model.up.weight, model.mid.weight, model.lm_head.weight):
            parameter.data[3, 5] += 100
    time.sleep(0.01)
