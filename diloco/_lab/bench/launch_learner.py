"""The script of `diloco bench launch`: python launch_learner.py {launched,alone} WIDTH LAYERS WORDS STEP_S

It has the matrices of a GPT, and sleeps for the rest of each step, as a host waits for its GPU. After each step it
appends a line to steps.jsonl. Alone it never imports diloco, and saves a checkpoint once the file `stop` exists.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

_LAYER = ((1, 3), (1, 1), (1, 4), (4, 1))


def main(launched: bool, width: int, layers: int, words: int, step_s: float) -> None:
    hidden = (nn.Linear(inputs * width, outputs * width) for _ in range(layers) for inputs, outputs in _LAYER)
    model = nn.ModuleDict({"wte": nn.Embedding(words, width), "h": nn.ModuleList(hidden)})
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    inner, marks = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True), [0.0, 0.0]
    optimizer: Any = inner
    if launched:
        import diloco

        optimizer = diloco.DiLoCoOptimizer(inner, model, tokens=lambda: 1)
        optimizer.recover()
    inner.register_step_pre_hook(lambda *_: marks.__setitem__(0, time.monotonic()))
    inner.register_step_post_hook(lambda *_: marks.__setitem__(1, time.monotonic()))
    with open("steps.jsonl", "w", buffering=1) as steps:
        while not Path("stop").exists():
            began = time.monotonic()
            optimizer.step()
            ended, inner_s = time.monotonic(), marks[1] - marks[0]
            print(json.dumps({"at": ended, "inner_s": inner_s, "blocked_s": ended - began - inner_s}), file=steps)
            time.sleep(max(0.0, began + step_s - ended))
    with open("checkpoint.pt", "wb") as file:
        torch.save({"model": model.state_dict(), "optimizer": inner.state_dict()}, file)
        os.fsync(file.fileno())


if __name__ == "__main__":
    main(sys.argv[1] == "launched", int(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]), float(sys.argv[5]))
