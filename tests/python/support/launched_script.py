"""A three-line script for `diloco launch`: it has a fixed address and id, never ends, and never closes its learner.

Its steps count one token each, and a million once the file `hurry` exists in the directory that it is given.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch

import diloco
from diloco._base.launch import this_launch

fixed_address, directory = sys.argv[1], Path(sys.argv[2])
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
optimizer = diloco.DiLoCoOptimizer(optimizer, model, syncer=fixed_address, learner_id="fixed")

seen = {name: value for name, value in os.environ.items() if name.startswith(("SLURM", "CUDA_", "OMP_"))}
seen["site"] = this_launch().site
(directory / f"{optimizer.learner.incarnation}.json").write_text(json.dumps(seen | {"share": diloco.data.share()}))
tokens = 0
try:
    while True:
        inputs = torch.randn(16, 4)
        # With noise the weights keep moving, however long a test lets the script train.
        targets = inputs.sum(dim=1, keepdim=True) + 0.1 * torch.randn(16, 1)
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs), targets).backward()
        count = 10**6 if (directory / "hurry").exists() else 1
        tokens += count
        optimizer.add_tokens(count)
        optimizer.step()
        time.sleep(0.02)
finally:
    (directory / f"{optimizer.learner.incarnation}.tokens").write_text(str(tokens))
