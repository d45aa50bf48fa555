"""One learner of the demo: a plain training loop. `python -m diloco._lab.demo.learner_process CONFIG.json`

With a syncer it is wrapped in DiLoCoOptimizer; without one it is the single learner that `better_than_alone` compares
with: the same loop, seed, data and thread count.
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
from diloco._lab.demo.plan import LEARNING_RATE, SLOWDOWN, WEIGHTS_EVERY
from diloco._lab.demo.record import LearnerConfig
from diloco._lab.workload import data
from diloco._lab.workload.model import BATCH, CONTEXT, ByteModel, loss_of
from diloco._lab.workload.timed import TimedAdamW, step_optimizer


class ProgressFile:
    """Writes one JSON line per event, flushed at once; the parent tails it. `t` is the machine's monotonic clock."""

    def __init__(self, path: str) -> None:
        self._file = Path(path).open("a", buffering=1, encoding="utf-8")  # noqa: SIM115 (open for the process' life)

    def write(self, kind: str, **values: Any) -> None:
        self._file.write(json.dumps({"event": kind, "t": time.monotonic(), **values}) + "\n")


def save_weights(weights: dict[str, Any], folder: str, step: int, tokens: int) -> None:
    """Saves the weights atomically, so that the reader never sees half a file."""
    with replacing(Path(folder) / f"{step:08d}.pt", durable=False) as draft:
        torch.save({"step": step, "tokens": tokens, "t": time.monotonic(), "weights": weights}, draft)


def train(config: LearnerConfig) -> None:

    torch.set_num_threads(1)
    progress = ProgressFile(config.progress)
    text = data.load_part(config.shard, len(SLOWDOWN))
    batches = data.batches(text, config.data_seed, BATCH, CONTEXT)
    model = ByteModel(config.model_seed)
    inner = TimedAdamW(model.parameters(), lr=LEARNING_RATE)
    opt: Any = inner
    if config.syncer:
        opt = diloco.DiLoCoOptimizer(
            inner, model, syncer=config.syncer, learner_id=config.learner, ledger_dir=config.ledger_dir
        )
    progress.write("joined", pid=os.getpid(), state=state_of(opt))

    def weights() -> dict[str, Any]:
        copies = opt.learner.anchor_state_dict() if config.syncer else model.state_dict()
        return {name: tensor.detach().clone() for name, tensor in copies.items()}

    step = tokens = 0
    if config.weights:
        save_weights(weights(), config.weights, step, tokens)
    ended = time.perf_counter()
    while not os.path.exists(config.stop) and (not config.max_steps or step < config.max_steps):
        start = time.perf_counter()
        inputs, targets = next(batches)
        loss = loss_of(model, inputs, targets)
        opt.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        inside = step_optimizer(opt, inner, inputs.numel())
        step, tokens = step + 1, tokens + inputs.numel()
        now = time.perf_counter()
        busy = now - start
        progress.write(
            "step", step=step, tokens=tokens, loss=loss.item(), busy_s=busy, inside_s=inside, gap_s=now - ended
        )
        if config.slowdown > 1:
            time.sleep(max(0.0, config.slowdown * full_speed(config, busy) - busy))
        if config.weights and step % WEIGHTS_EVERY == 0:
            save_weights(weights(), config.weights, step, tokens)
        if step % 16 == 1:
            progress.write("state", state=state_of(opt))
        ended = time.perf_counter()  # gaps leave out the deliberate sleep and the demo's own copies
    if config.weights:
        save_weights(weights(), config.weights, step, tokens)
    if config.syncer:
        opt.close()
    progress.write("closed")


def full_speed(config: LearnerConfig, busy: float) -> float:
    """Returns the seconds of a step at full speed, or this learner's own until the parent has told them."""
    try:
        return float(Path(config.pace).read_text())
    except (OSError, ValueError):
        return busy


def state_of(opt: Any) -> str:
    stats = getattr(opt, "stats", None)
    return str(stats()["state"]) if stats else "alone"


if __name__ == "__main__":
    train(LearnerConfig(**json.loads(Path(sys.argv[1]).read_text())))
