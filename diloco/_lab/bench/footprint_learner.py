"""The script of `diloco bench footprint`: python -m diloco._lab.bench.footprint_learner MILLIONS SITE

It trains until the file `end` exists. Times are the training thread's CPU time, which other processes hardly disturb.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from itertools import cycle
from pathlib import Path

import torch

from diloco._base.footprint import MOMENTS
from diloco._loop.handle import LearnerHandle
from diloco.optimizer import DiLoCoOptimizer

_STEP_S = 0.6
_TURNS = 8  # A step trains only one part in so many, to leave the cores to the run.
_COPYING_STEPS = 3  # for the cut, and at a joined site for the state and the weights


def _memory(key: str) -> int:
    return 1024 * int(Path("/proc/self/status").read_text().partition(f"{key}:")[2].split()[0])


def _checkpoint_s(optimizer: DiLoCoOptimizer) -> float:
    """Times what a learner adds to a Trainer's checkpoint."""
    began = time.thread_time()
    with optimizer.global_weights(), LearnerHandle(optimizer).saving():
        optimizer.state_dict()
    return time.thread_time() - began


def main(millions: int, site: str) -> None:
    model = torch.nn.Sequential(*(torch.nn.Linear(10_000, 50, bias=False) for _ in range(2 * millions)))
    gradients = [(one, torch.randn_like(one)) for one in model.parameters()]
    inner = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)
    alone = _memory("VmRSS") + MOMENTS * millions * 10**6
    optimizer = DiLoCoOptimizer(inner, model, tokens=lambda: 1)
    optimizer.recover()
    times, turns = [], cycle(range(_TURNS))
    while not Path("end").exists():
        for parameter, gradient in gradients[next(turns) :: _TURNS]:
            parameter.grad = gradient
        began = time.thread_time()
        optimizer.step()
        if Path("measure").exists():
            times.append(time.thread_time() - began)
        optimizer.zero_grad()
        if optimizer.stats()["contributions_merged"] >= 16 and len(inner.state) == len(gradients):
            Path(f"{site}.trains").touch()
        time.sleep(_STEP_S)
    copies_s = sum(sorted(times)[-_COPYING_STEPS:]) - _COPYING_STEPS * statistics.median(times)
    found = {"copies_s": copies_s, "checkpoint_s": _checkpoint_s(optimizer)}
    optimizer.close(finish=True)
    Path(f"{site}.json").write_text(json.dumps(found | {"peak": _memory("VmHWM") - alone}))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
