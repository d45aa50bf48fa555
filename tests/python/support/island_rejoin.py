"""What the ranks of islands run in the tests of joining a run."""

import hashlib
import time
from pathlib import Path

import torch
from island_task import Here, full, program, say
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

import diloco


def fingerprint(weights):
    return hashlib.sha256(b"".join(full(weights[name]).numpy().tobytes() for name in sorted(weights))).hexdigest()


@program
def rejoining(syncer, name, dimension, hurry):
    """Its matrices are sharded along `dimension`, or replicated. It spends the budget once the file `hurry` exists."""
    mesh, dice = init_device_mesh("cpu", (Here.ranks,)), torch.Generator().manual_seed(0)

    def random(*shape):
        whole = torch.randn(shape, generator=dice)
        return whole if dimension is None else distribute_tensor(whole, mesh, [Shard(dimension % len(shape))])

    model = nn.ParameterDict({f"w{i}": random(130, 256) for i in range(4)} | {"gain": random(10)})
    for parameter in model.values():
        parameter.grad = random(*parameter.shape)
    optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=1e-3), model, syncer, learner_id=name)
    say("joined")
    while not optimizer.finished:
        optimizer.add_tokens(10**6 if Path(hurry).exists() else 1)
        optimizer.step()
        time.sleep(0.03)  # the pace of a step
    optimizer.close(finish=True)
    say("done", weights=fingerprint(optimizer.learner.anchor_state_dict()))
