"""The loop that launched.py starts. It trains as script_run.py does, and its ranks divide each batch."""

import sys
import time

import torch
from accelerate import Accelerator
from transformers import get_scheduler

STEP_S = 1.0  # It stands in for an accelerator, which leaves the cores to the syncer.


def main() -> None:
    model, rows, batch_size, make_optimizer, lr = torch.load(sys.argv[1], weights_only=False)
    accelerator = Accelerator(cpu=True)
    loader = torch.utils.data.DataLoader(rows, batch_size // accelerator.num_processes)
    optimizer = make_optimizer([one for one in model.parameters() if one.requires_grad], lr=lr)
    scheduler = get_scheduler("linear", optimizer, 0, len(loader))
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    for batch in loader:
        time.sleep(STEP_S)
        accelerator.backward(model(batch))
        accelerator.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()


if __name__ == "__main__":
    main()
