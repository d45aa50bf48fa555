"""What the ranks of islands run in the tests of row ranges."""

from __future__ import annotations

import itertools
import time

import torch
from island_task import Here, full, program, say
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

import diloco


@program
def walking(syncer: str, dimension: int, snapshot: str | None = None, steps: int = 0) -> None:
    """Every step subtracts the same whole numbers from an embedding that is sharded along `dimension`. Without `steps`
    it goes on for ever."""
    mesh, generator = init_device_mesh("cpu", (Here.ranks,)), torch.Generator().manual_seed(0)
    start, direction = (torch.randint(-8, 8, (1031, 1023), generator=generator).float() for _ in range(2))
    embed = nn.Parameter(distribute_tensor(start, mesh, [Shard(dimension)]))
    small = {name: nn.Parameter(distribute_tensor(torch.zeros(300), mesh, [Shard(0)])) for name in "ab"}
    model = nn.ParameterDict({"embed": embed, **small})
    inner = torch.optim.SGD(model.parameters(), lr=1)
    optimizer = diloco.DiLoCoOptimizer(inner, model, syncer, learner_id="a", tokens=lambda: 1)
    recovered = optimizer.recover(snapshot=snapshot).step

    def wrong_elements(tensor: torch.Tensor, after: int) -> int:
        return int((full(tensor) != start - after * direction).sum())

    wrong = {"recovered": wrong_elements(embed, recovered)}
    embed.grad = distribute_tensor(direction, mesh, [Shard(dimension)])
    for _ in range(steps) if steps else itertools.count():
        optimizer.step()
        time.sleep(0.01)  # the pace of a step
    wrong["trained"] = wrong_elements(embed, recovered + steps)
    optimizer.close(finish=True)
    wrong["global"] = wrong_elements(optimizer.learner.anchor_state_dict()["embed"], recovered + steps)
    say("done", recovered=recovered, wrong=wrong)
