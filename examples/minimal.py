"""A small training script with diloco in it: the three marked lines. It also runs alone, under plain python.

diloco launch --learners 2 --out run examples/minimal.py
"""

import argparse

import torch

import diloco  # <- diloco

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=1000, help="of all learners together")
options = parser.parse_args()

model = torch.nn.Sequential(torch.nn.Linear(16, 512), torch.nn.Tanh(), torch.nn.Linear(512, 512), torch.nn.Tanh())
model.add_module("head", torch.nn.Linear(512, 1))  # the preset recognises the output layer by its name
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
optimizer = diloco.DiLoCoOptimizer(optimizer, model)  # <- diloco

for step in optimizer.steps(options.steps):  # <- diloco
    x = torch.randn(256, 16)
    y = torch.sin(x[:, :4]).sum(dim=1, keepdim=True)
    loss = torch.nn.functional.mse_loss(model(x), y)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(f"step {step}: loss {loss.item():.4f}")
