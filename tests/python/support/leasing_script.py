"""A script for `diloco launch`. Each rank appends the samples that it trains on to a file of its own in `seen/`."""

import os
import time
from itertools import chain, repeat
from pathlib import Path

import torch
from torch import distributed

import diloco
from diloco._base.launch import this_launch

model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 2))
if os.environ["WORLD_SIZE"] != "1":
    distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
loader = diloco.data.ShareLoader(range(10**6), diloco.data.share(), 2, shuffle=False)
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model)
optimizer.recover(own={"data": loader})
loader.resume(optimizer, tokens=3)

with Path("seen", f"{this_launch().site}-{os.environ['RANK']}").open("a") as seen:
    for batch in chain.from_iterable(repeat(loader)):
        print(*batch.tolist(), file=seen, flush=True)
        optimizer.zero_grad()
        (model(torch.randn(16, 4)) - torch.randn(16, 2)).square().mean().backward()
        optimizer.add_tokens(3 * len(batch))
        optimizer.step()
        time.sleep(0.02)
