"""A learner process: a plain training loop. SIGTERM ends it in order, and other signals spoil its weights."""

from __future__ import annotations

import itertools
import json
import math
import random
import signal
import sys
import time
from dataclasses import dataclass

import torch

import diloco
from diloco._lab.chaos import job
from diloco._lab.testing.hosts import enter
from diloco._lab.workload.data import batches, load_part
from diloco._lab.workload.model import ByteModel, loss_of
from diloco.logs import log_to_stderr

SPOILERS = {"nan": signal.SIGUSR1, "flip": signal.SIGUSR2, "scramble": signal.SIGVTALRM}
SIGNALS = {*SPOILERS.values(), signal.SIGTERM}  # blocked from the start, and looked for between two steps
DONOR_PATIENCE_S = 1.0
REPORT_EVERY = 4  # steps


@dataclass(frozen=True)
class ChaosLearnerConfig:
    learner: str
    incarnation: int
    seed: int
    speed_variance: float
    syncer: str
    host: str  # path of its network namespace, or ""
    ledger_dir: str


def spoil(model: ByteModel, number: int) -> None:
    if number == SPOILERS["scramble"]:
        for parameter in model.parameters():
            parameter.data.normal_(std=job.SPOILT / 10)
    else:
        model.lm_head.weight.data[0, 0] = math.nan if number == SPOILERS["nan"] else job.SPOILT


def train(config: ChaosLearnerConfig) -> None:
    if config.host:
        enter(config.host)
    dice = random.Random(f"{config.seed} {config.learner} {config.incarnation}")
    text = load_part(job.LEARNERS.index(config.learner), len(job.LEARNERS))
    data = batches(text, dice.getrandbits(32), job.BATCH, job.CONTEXT)
    model = job.make_model(config.seed)
    inner = torch.optim.AdamW(model.parameters(), lr=job.LEARNING_RATE, fused=True)
    optimizer = diloco.DiLoCoOptimizer(
        inner, model, syncer=config.syncer, learner_id=config.learner, ledger_dir=config.ledger_dir
    )
    print(optimizer.recover(patience_s=DONOR_PATIENCE_S), file=sys.stderr, flush=True)
    for step in itertools.count(1):
        ends = time.monotonic() + job.STEP_S * (1 + config.speed_variance * dice.uniform(-1, 1))
        inputs, targets = next(data)
        optimizer.zero_grad()
        loss_of(model, inputs, targets).backward()  # type: ignore[no-untyped-call]
        optimizer.add_tokens(inputs.numel())
        optimizer.step()
        if step % REPORT_EVERY == 0:
            print(json.dumps({"event": "step", "step": step}), flush=True)
        time.sleep(max(0.0, ends - time.monotonic()))
        if signal.sigpending() & SIGNALS:
            if (number := signal.sigwait(SIGNALS)) == signal.SIGTERM:
                break
            spoil(model, number)
    optimizer.close()


def main() -> None:
    """Runs a learner, whose argument is a ChaosLearnerConfig as JSON."""
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    print(json.dumps({"event": "born"}), flush=True)
    torch.set_num_threads(1)
    log_to_stderr()
    train(ChaosLearnerConfig(**json.loads(sys.argv[1])))


if __name__ == "__main__":
    main()
