"""What both sites launch: site_script.py MILLIONS STEP_S STEPS_FILE [recover]. Its gradients are constant."""

import sys
import time
from pathlib import Path

import torch

import diloco

LAYERS, WIDTH = 16, 125


def main(millions: str, step_s: str, steps_file: str, recover: str = "") -> None:
    torch.manual_seed(0)
    inputs = round(float(millions) * 1e6 / LAYERS / WIDTH)
    model = torch.nn.ModuleList(torch.nn.Linear(inputs, WIDTH, bias=False) for _ in range(LAYERS))
    optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True), model)
    if recover:
        optimizer.recover(data=diloco.data.ShareLoader(range(8), (0, 1)))  # Without data=, the moments travel whole.
    torch.seed()
    for weight in model.parameters():
        weight.grad = torch.randn_like(weight)
    steps = 0
    while not optimizer.finished:
        optimizer.add_tokens(1)
        optimizer.step()
        steps += 1
        time.sleep(float(step_s))
    Path(steps_file).write_text(str(steps))
    optimizer.close(finish=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
