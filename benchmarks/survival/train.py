"""The script of both sites: python -m benchmarks.survival.train ROWS_FILE TASK SEED"""

from __future__ import annotations

import sys

import torch
from torch import Tensor, nn

import diloco
from benchmarks.quality.workloads import WORKLOADS

LEARNING_RATE = 1e-3


def adamw(model: nn.Module, beta2: float = 0.95) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), LEARNING_RATE, (0.9, beta2), weight_decay=0.1, fused=True)


def backward(model: nn.Module, rows: Tensor) -> None:
    model.zero_grad()
    model(rows).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)


def main(rows_file: str, task: str, seed: str) -> None:
    model = WORKLOADS[task].model(int(seed))
    loader = diloco.data.ShareLoader(torch.load(rows_file), diloco.data.share(), WORKLOADS[task].batch, seed=int(seed))
    optimizer = diloco.DiLoCoOptimizer(adamw(model), model)
    schedule = diloco.ProgressLR(optimizer, warmup=0.1)
    optimizer.recover(data=loader)
    for rows in loader:
        if optimizer.finished:
            break
        backward(model, rows)
        optimizer.add_tokens(len(rows))
        optimizer.step()
        schedule.step()
    optimizer.close(finish=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
