"""The paired run: the same step with and without DiLoCo, in turn, in one process.

`python -m diloco._lab.demo.paired SYNCER SYNCER_PID PAIRS SEED OUT`

Then the syncer is stopped, and the wrapped optimizer must go on without it. The result goes to OUT as JSON.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from itertools import islice
from pathlib import Path
from typing import Any

import torch

import diloco
from diloco._lab.demo.plan import FREE_STEPS, LEARNING_RATE, SLOWDOWN
from diloco._lab.workload import data
from diloco._lab.workload.model import BATCH, CONTEXT, ByteModel
from diloco._lab.workload.paired import Pair

WARM_UP = 4
PATIENCE_S = 60.0  # for steps that take milliseconds


def steps_without_syncer(optimizer: diloco.DiLoCoOptimizer, syncer_pid: int) -> int:
    """Counts how many of FREE_STEPS end while the syncer is stopped.

    It is continued if they do not, which ends a wait.
    """
    continued = threading.Event()

    def let_go() -> None:
        continued.set()
        os.kill(syncer_pid, signal.SIGCONT)

    timer = threading.Timer(PATIENCE_S, let_go)
    os.kill(syncer_pid, signal.SIGSTOP)
    timer.start()
    try:
        for made in range(FREE_STEPS):
            optimizer.add_tokens(BATCH * CONTEXT)
            optimizer.step()
            if continued.is_set():
                return made
        return FREE_STEPS
    finally:
        timer.cancel()
        let_go()


def measure(syncer: str, syncer_pid: int, pairs: int, seed: int) -> dict[str, Any]:

    torch.set_num_threads(1)
    batches = data.batches(data.load_part(0, len(SLOWDOWN)), seed, BATCH, CONTEXT)
    pair = Pair(ByteModel(seed), LEARNING_RATE)
    wrapped = pair.join(syncer, "paired")
    wrapped_s, bare_s, inside_s = zip(*islice(pair.steps(batches), WARM_UP, WARM_UP + pairs), strict=True)
    free_steps = steps_without_syncer(wrapped, syncer_pid)
    wrapped.close()
    return {"wrapped_s": wrapped_s, "bare_s": bare_s, "inside_s": inside_s, "free_steps": free_steps}


if __name__ == "__main__":
    Path(sys.argv[5]).write_text(json.dumps(measure(sys.argv[1], *map(int, sys.argv[2:5]))))
