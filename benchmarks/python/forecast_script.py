"""The script of forecast.py: forecast_script.py MATRICES SIDE STEP_S STEPS

A step is a real update by AdamW with random gradients, and a sleep, so that several sites fit on two cores.
"""

import sys
import time

import torch

import diloco

matrices, side, step_s, steps = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), int(sys.argv[4])
torch.set_num_threads(1)
model = torch.nn.Sequential(*(torch.nn.Linear(side, side) for _ in range(matrices)))
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True), model)
noise = None
for _ in optimizer.steps(steps):
    began = time.monotonic()
    noise = torch.randn(2 * side * side) if noise is None else noise
    for parameter in model.parameters():
        at = int(torch.randint(side * side, ()))
        parameter.grad = noise[at : at + parameter.numel()].view_as(parameter)
    optimizer.step()
    time.sleep(max(0.0, began + step_s - time.monotonic()))
