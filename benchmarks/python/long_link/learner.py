"""A learner whose steps cost next to nothing: learner.py SYNCER ID MILLIONS STEP_S.

Its matrices are so narrow that they are averaged, so the link is the bound and not the syncer's cores.
"""

import json
import sys
import time

import torch

import diloco

TENSORS, WIDTH = 16, 8


def main(syncer: str, name: str, millions: str, step_s: str) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    rows = round(float(millions) * 1e6 / TENSORS / WIDTH)
    tensors = {f"w{index}": torch.randn(rows, WIDTH, requires_grad=True) for index in range(TENSORS)}
    learner = diloco.Learner(tensors, syncer, learner_id=name, join_timeout_s=600)
    torch.seed()
    while True:
        began = time.monotonic()
        for tensor in tensors.values():
            moved = tensor.data[::1024]
            moved += 1e-3 * torch.randn_like(moved)
        learner.step()
        stats = learner.stats()
        measured = {key: stats[key] for key in ("bytes_in", "bytes_out", "versions")}
        print(json.dumps({"event": "step", "t": time.monotonic(), **measured}), flush=True)
        time.sleep(max(0.0, began + float(step_s) - time.monotonic()))


if __name__ == "__main__":
    main(*sys.argv[1:])
