"""A learner of `diloco bench overhead`, which makes each step with a wrapped optimizer and with a bare one.

`python -m diloco._lab.bench.overhead_learner SYNCER ID SEED`; stdout, one JSON object a line: ready, joined, pair.
Ends when stdin does, or by a signal.
"""

from __future__ import annotations

import itertools
import json
import select
import sys
import time
from typing import Any

import torch

from diloco._lab.native import _C_lab
from diloco._lab.workload.paired import Pair
from diloco._lab.workload.transformer import ModelShape, Transformer

SHAPE = ModelShape(vocabulary=2048, context=64, width=320, depth=8, heads=5)  # 11.20 M parameters in 101 tensors
BATCH = 4
COPY_EVERY = 4  # pairs between two looks at how fast memory is
COPY_MEGABYTES = 48  # of each array: more than caches hold


def say(event: str, **values: Any) -> None:
    print(json.dumps({"event": event, "t": time.monotonic(), **values}), flush=True)


def main() -> None:
    syncer, learner_id, seed = sys.argv[1], sys.argv[2], int(sys.argv[3])
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    model = Transformer(SHAPE)
    pair = Pair(model, lr=3e-4)
    windows = (torch.randint(SHAPE.vocabulary, (BATCH, SHAPE.context + 1)) for _ in itertools.count())
    memory = _C_lab.BenchWorkloads(1)
    memory.add_memory(COPY_MEGABYTES)
    moved = memory.bytes()
    say("ready", parameters=sum(p.numel() for p in model.parameters()))
    wrapper = pair.join(syncer, learner_id)
    say("joined")
    for count, (wrapped_s, bare_s, blocked_s) in enumerate(pair.steps((one[:, :-1], one[:, 1:]) for one in windows)):
        rates = {name: moved[name] / memory.run(name) for name in ("copy", "triad") if count % COPY_EVERY == 0}
        stats = wrapper.stats()
        names = ("steps", "adoptions", "stage_memory_bytes", "adopt_memory_bytes")
        say(
            "pair",
            wrapped_s=wrapped_s,
            bare_s=bare_s,
            blocked_s=blocked_s,
            copy_bytes_per_s=rates.get("copy"),
            triad_bytes_per_s=rates.get("triad"),
            **{name: stats[name] for name in names},
        )
        if select.select([sys.stdin], [], [], 0)[0]:
            break
    wrapper.close()


if __name__ == "__main__":
    main()
