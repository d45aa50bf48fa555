"""What the ranks run in the tests of replicas that split the work."""

from __future__ import annotations

import time
import zlib
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from island_task import Here, make_model, program, say, shard

import diloco
from diloco._model.dist import split


def odd_tensors() -> dict[str, torch.Tensor]:
    tensors = {
        "embed": torch.zeros(1031, 257),  # its row ranges lie on one or two ranks
        "transposed": torch.zeros(13, 31).t(),
        "one_row": torch.zeros(1, 70),
        "half": torch.zeros(7, 9, dtype=torch.bfloat16),
        "complex": torch.zeros(5, dtype=torch.complex64),
        "scalar": torch.zeros(()),
    }
    return {name: tensor.requires_grad_() for name, tensor in tensors.items()}


def increment_of(tensor: torch.Tensor) -> torch.Tensor:
    signs = torch.randint(2, tensor.shape, generator=torch.Generator().manual_seed(tensor.numel())) * 2 - 1
    return signs.to(tensor.dtype)


def checksum(tensors: Iterable[torch.Tensor]) -> int:
    return zlib.crc32(b"".join(tensor.detach().reshape(-1).view(torch.uint8).numpy().tobytes() for tensor in tensors))


@program
def counting(
    syncer: str,
    steps: int,
    save: str = "",
    load: str = "",
    snapshot: str | None = None,
    stays: bool = False,
    **options: Any,
) -> None:
    """Every step adds 1 or -1 to every weight. The ranks take turns at reading the global weights late, when the others
    are at their next boundary. Rank 0 alone saves, and reads once more when the test tells it to."""
    tensors = odd_tensors()
    increments = [increment_of(tensor) for tensor in tensors.values()]
    learner = diloco.Learner(tensors, syncer, learner_id="a", split_replicas=True, **options)
    if load:
        learner.load_state_dict(torch.load(load))
    else:
        learner.recover(snapshot=snapshot)
    seen = []
    for step in range(steps):
        with torch.no_grad():
            for tensor, increment in zip(tensors.values(), increments, strict=True):
                tensor.add_(increment)
        learner.step(1)
        time.sleep(0.01 if step % Here.ranks == Here.rank else 0.0)
        seen.append([checksum(tensors.values()), checksum(learner.anchor_state_dict().values())])
    if save and Here.rank == 0:
        torch.save(learner.state_dict(), save)
    if stays:
        say("trained")
        while True:
            learner.step(0)
            time.sleep(0.01)
    dist.barrier()
    learner.close(finish=not save)

    def steps_in(values: Iterable[torch.Tensor]) -> list[float]:
        each = [
            (one.detach() * increment).real.float().flatten() for one, increment in zip(values, increments, strict=True)
        ]
        return sorted({float(extreme) for extreme in torch.cat(each).aminmax()})

    say("trained", local=steps_in(tensors.values()))
    if Here.rank == 0:
        Here.store.wait(["command"])
    say("done", seen=seen, anchors=steps_in(learner.anchor_state_dict().values()))


@program
def not_split(syncer: str) -> None:
    """Each case trains on with whole copies or shards."""
    opens = split._C.SharedAnchors
    for case in ("sharded", "different", "far"):
        model = shard(
            make_model(seed=Here.rank if case == "different" else 0), "fsdp" if case == "sharded" else "alone"
        )
        if case == "far" and Here.rank == 1:  # the address leads to another file, as it would on another host
            split._C.SharedAnchors = lambda *given: opens(*given[:-1], "/proc/self/fd/0 " + given[-1].split()[1])
        with diloco.Learner(model, syncer, learner_id=case, split_replicas=True) as learner:
            learner.step(1)
            dist.barrier()
    say("done")


@program
def drifting(syncer: str) -> None:
    weight = torch.zeros(300, 7).requires_grad_()
    with diloco.Learner({"weight": weight}, syncer, split_replicas=True) as learner, torch.no_grad():
        for _ in range(8):
            weight.add_(Here.rank + 1)
            learner.step(1)
