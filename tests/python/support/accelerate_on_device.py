"""The accelerate recipe of docs/guides/frameworks.md on the mock device. Its argument is the file for its report."""

import json
import os
import sys
from pathlib import Path

import mock_device
import torch
from accelerate import Accelerator
from device_rank import Waits, passes
from torch import nn

import diloco

mock_device.install()
os.environ.pop("LOCAL_RANK", None)  # accelerate knows no collective backend for the mock device
accelerator = Accelerator()
model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(4)))
model.level = nn.Buffer(torch.ones(3))
loader = torch.utils.data.DataLoader(torch.randn(48 * 4, 64), batch_size=4)

wrapper = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model)
model, optimizer, loader = accelerator.prepare(model, wrapper, loader)

waits, unpinned = Waits(wrapper.learner, "mock"), []
for batch in loader:
    optimizer.zero_grad()
    accelerator.backward(model(batch).square().mean())
    wrapper.add_tokens(len(batch))
    before = torch.ops.mock.bytes_unpinned()
    waits.during(optimizer.step)
    unpinned.append(torch.ops.mock.bytes_unpinned() - before)
report = {"waits": waits.of_steps, "unpinned": unpinned, "launches": torch.ops.mock.launches()}
Path(sys.argv[1]).write_text(json.dumps(report | passes(wrapper.learner)))
