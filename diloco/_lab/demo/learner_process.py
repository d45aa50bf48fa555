"""The demo's script, which is a plain training loop. Its arguments are FOLDER LEARNER_DIR SEED [STEPS].

Under `diloco launch` it wraps its optimizer. With STEPS it is the single learner that `better_than_alone` compares
with, and has the loop, seed, data and thread count of the reference learner.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch

import diloco
from diloco._checkpoint.atomic import replacing
from diloco._lab.demo.plan import LEARNING_RATE, REFERENCE, SLOWDOWN, WEIGHTS_EVERY, DemoFolder, data_stream
from diloco._lab.workload import data
from diloco._lab.workload.model import BATCH, CONTEXT, ByteModel, loss_of
from diloco._lab.workload.tail import Tail
from diloco._lab.workload.timed import TimedAdamW, step_optimizer


class ProgressFile:
    """Writes one JSON line per event, flushed at once; the parent tails it. `t` is the machine's monotonic clock."""

    def __init__(self, path: Path | str) -> None:
        self._file = Path(path).open("a", buffering=1, encoding="utf-8")  # noqa: SIM115 (open until the exit)

    def write(self, kind: str, **values: Any) -> None:
        self._file.write(json.dumps({"event": kind, "t": time.monotonic(), **values}) + "\n")


def save_weights(weights: dict[str, Any], folder: Path | str, step: int, tokens: int) -> None:
    """Saves the weights atomically, so that the reader never sees half a file."""
    Path(folder).mkdir(exist_ok=True)
    with replacing(Path(folder) / f"{step:08d}.pt", durable=False) as draft:
        torch.save({"step": step, "tokens": tokens, "t": time.monotonic(), "weights": weights}, draft)


def train(folder: DemoFolder, name: str, seed: int, steps_alone: int = 0) -> None:
    torch.set_num_threads(1)
    restarts = sum(line["event"] == "started" for line in Tail(folder.progress(name)).read())
    progress, learner = ProgressFile(folder.progress(name)), REFERENCE if steps_alone else name
    progress.write("started", pid=os.getpid())
    part, data_seed = data_stream(seed, learner, restarts)
    batches = data.batches(data.load_part(part, len(SLOWDOWN)), data_seed, BATCH, CONTEXT)
    model = ByteModel(seed)
    inner = TimedAdamW(model.parameters(), lr=LEARNING_RATE)
    opt: Any = inner
    while restarts and not folder.may_return.exists():
        time.sleep(0.1)
    if not steps_alone:
        opt = diloco.DiLoCoOptimizer(inner, model)
        opt.recover()
    progress.write("joined")

    def keep_weights() -> None:
        if learner == REFERENCE:
            weights = model.state_dict() if steps_alone else opt.learner.anchor_state_dict()
            save_weights(
                {key: one.detach().clone() for key, one in weights.items()}, folder.weights(name), step, tokens
            )

    step = tokens = 0
    keep_weights()
    ended = time.perf_counter()
    while step < steps_alone if steps_alone else not folder.stop.exists():
        start = time.perf_counter()
        inputs, targets = next(batches)
        loss = loss_of(model, inputs, targets)
        opt.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        inside = step_optimizer(opt, inner, inputs.numel())
        step, tokens = step + 1, tokens + inputs.numel()
        now = time.perf_counter()
        busy = now - start
        progress.write("step", step=step, tokens=tokens, busy_s=busy, inside_s=inside, gap_s=now - ended)
        if not steps_alone:
            opt.report_loss(loss)
        if SLOWDOWN[learner] > 1:
            time.sleep(max(0.0, SLOWDOWN[learner] * full_speed(folder, busy) - busy))
        if step % WEIGHTS_EVERY == 0:
            keep_weights()
        ended = time.perf_counter()  # gaps leave out the deliberate sleep and the demo's own copies
    keep_weights()
    if not steps_alone:
        opt.close(finish=True)
    progress.write("closed")


def full_speed(folder: DemoFolder, busy: float) -> float:
    """Returns the seconds of a step at full speed, or this learner's own until the demo has told them."""
    try:
        return float(folder.pace.read_text())
    except (OSError, ValueError):
        return busy


if __name__ == "__main__":
    train(DemoFolder(Path(sys.argv[1])), Path(sys.argv[2]).name, *map(int, sys.argv[3:]))
