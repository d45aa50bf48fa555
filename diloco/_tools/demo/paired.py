"""The paired run: the same step with and without DiLoCo, in turn, in one process.

`python -m diloco._tools.demo.paired CONFIG.json`

Two equal models see the same batches; one optimizer is wrapped and connected to a live syncer, the other is bare. Which
one goes first alternates, so that drift of the machine cancels in the differences. Then the syncer is stopped,
and the wrapped optimizer must go on without it. Result: JSON on `out`.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

import torch

import diloco
from diloco._tools.demo import data
from diloco._tools.demo.learner_process import step_optimizer
from diloco._tools.demo.model import BATCH, CONTEXT, ByteModel, loss_of
from diloco._tools.demo.plan import FREE_STEPS, LEARNING_RATE, SLOWDOWN
from diloco._tools.demo.timed import TimedAdamW

WARM_UP = 4
PATIENCE_S = 60.0  # for steps that take milliseconds


def steps_without_syncer(optimizer: diloco.DiLoCoOptimizer, syncer_pid: int) -> int:
    """How many of FREE_STEPS end while the syncer is stopped. It is continued if they do not, which ends a wait."""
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
    models = [ByteModel(seed), ByteModel(seed)]
    inner = [TimedAdamW(model.parameters(), lr=LEARNING_RATE) for model in models]
    wrapped = diloco.DiLoCoOptimizer(inner[0], models[0], syncer=syncer, learner_id="paired")
    optimizers: list[Any] = [wrapped, inner[1]]
    times: list[list[float]] = [[], []]
    inside: list[float] = []
    for pair in range(pairs + WARM_UP):
        inputs, targets = next(batches)
        for which in (0, 1) if pair % 2 else (1, 0):
            start = time.perf_counter()
            loss = loss_of(models[which], inputs, targets)
            optimizers[which].zero_grad()
            loss.backward()  # type: ignore[no-untyped-call]
            in_diloco = step_optimizer(optimizers[which], inner[which], inputs.numel())
            if pair >= WARM_UP:
                times[which].append(time.perf_counter() - start)
                if which == 0:
                    inside.append(in_diloco)
    free_steps = steps_without_syncer(wrapped, syncer_pid)
    wrapped.close()
    return {"wrapped_s": times[0], "bare_s": times[1], "inside_s": inside, "free_steps": free_steps}


if __name__ == "__main__":
    config = json.loads(Path(sys.argv[1]).read_text())
    out = Path(config.pop("out"))
    out.write_text(json.dumps(measure(**config)))
