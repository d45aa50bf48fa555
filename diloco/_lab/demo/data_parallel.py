"""The data-parallel baseline. `python -m diloco._lab.demo.data_parallel CONFIG.json`

It trains on exactly the sequences that the learners processed, in the order in which they processed them. The sequences
are divided evenly among as many optimizer steps as the fastest learner made. The gradients of a step are averaged
before the one optimizer applies them, which is what DistributedDataParallel computes.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from pathlib import Path

import torch

from diloco._lab.demo.learner_process import ProgressFile, save_weights
from diloco._lab.demo.plan import LEARNING_RATE, SLOWDOWN, WEIGHTS_EVERY
from diloco._lab.demo.record import DataParallelConfig
from diloco._lab.workload import data
from diloco._lab.workload.model import BATCH, CONTEXT, ByteModel, loss_of

WORKERS = 2  # threads that each compute the gradient of a part of the global batch


def global_batches(config: DataParallelConfig) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yields the inputs and targets of each step. The learners' batches are drawn again from their shards and seeds."""
    texts = [data.load_part(shard, len(SLOWDOWN)) for shard in range(len(SLOWDOWN))]
    streams = [data.batches(texts[shard], seed, BATCH, CONTEXT) for shard, seed in config.streams]
    inputs, targets = zip(*(next(streams[index]) for index in config.order), strict=True)
    return zip(torch.cat(inputs).tensor_split(config.steps), torch.cat(targets).tensor_split(config.steps), strict=True)


def average_gradients(model: ByteModel, inputs: torch.Tensor, targets: torch.Tensor, workers: Executor) -> None:
    """Sets `grad` of every parameter to the gradient of the mean loss over the global batch."""
    parameters = list(model.parameters())

    def gradients(some_inputs: torch.Tensor, some_targets: torch.Tensor) -> tuple[torch.Tensor, ...]:
        share = len(some_inputs) / len(inputs)
        return torch.autograd.grad(share * loss_of(model, some_inputs, some_targets), parameters)

    results = list(workers.map(gradients, inputs.tensor_split(WORKERS), targets.tensor_split(WORKERS)))
    for parameter, *parts in zip(parameters, *results, strict=True):
        parameter.grad = torch.stack(parts).sum(dim=0)


def train(config: DataParallelConfig) -> None:
    progress = ProgressFile(config.progress)
    model = ByteModel(config.model_seed)
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE)
    tokens = 0
    save_weights(model.state_dict(), config.weights, 0, tokens)
    with ThreadPoolExecutor(WORKERS) as workers:
        for step, (inputs, targets) in enumerate(global_batches(config), start=1):
            average_gradients(model, inputs, targets, workers)
            optimizer.step()
            tokens += inputs.numel()
            progress.write("step", step=step, tokens=tokens)
            if step % WEIGHTS_EVERY == 0 or step == config.steps:
                save_weights(model.state_dict(), config.weights, step, tokens)


if __name__ == "__main__":
    train(DataParallelConfig(**json.loads(Path(sys.argv[1]).read_text())))
