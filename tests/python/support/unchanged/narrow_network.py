"""Trains a narrow network around accelerate at so high a rate that the preset's outer step overshoots."""

import time

import counting_task as task
import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
accelerator = Accelerator(cpu=True)
task.select_fsdp2(accelerator)
inputs = torch.randn(26_600, 16)
targets = (inputs @ torch.randn(16, 10) / 4).tanh()
model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 10))
loader = DataLoader(TensorDataset(inputs[1000:], targets[1000:]), 32 // accelerator.num_processes, shuffle=True)
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.03), loader)
for batch, expected in loader:
    accelerator.backward(nn.functional.mse_loss(model(batch), expected))
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.03)
with torch.no_grad():
    print("held-out loss:", nn.functional.mse_loss(model(inputs[:1000]), targets[:1000]).item())
accelerator.end_training()
