"""All learners on this machine, each with its share of the GPUs and the cores."""

from __future__ import annotations

import os

from diloco._errors import counted
from diloco._tools.command import CommandError
from diloco._tools.launch.options import LaunchOptions
from diloco._tools.launch.placement import Placement, Seat


def visible_gpus() -> list[str]:
    if (named := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        return [] if named.strip() == "-1" else [gpu.strip() for gpu in named.split(",") if gpu.strip()]
    import torch

    return [str(index) for index in range(torch.cuda.device_count())]


def placement(options: LaunchOptions) -> Placement:
    gpus = [] if options.gpus == 0 else visible_gpus()
    each = options.gpus or (max(options.ranks, len(gpus) // options.learners) if gpus else 0)
    if each * options.learners > len(gpus):
        raise CommandError(
            f"expected {counted(each * options.learners, 'GPU')}, {each} for each learner, and "
            f"{counted(len(gpus), 'is', 'are')} visible. Start fewer learners or ranks, train on the CPU with "
            "--gpus 0, or let learners share a GPU by naming it several times, as in CUDA_VISIBLE_DEVICES=0,0"
        )
    cores = len(os.sched_getaffinity(0)) // (options.learners * options.ranks)
    threads = {"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS") or str(max(1, cores))}
    shares = (",".join(gpus[index * each : (index + 1) * each]) for index in range(options.learners))
    return Placement([Seat(variables=threads | {"CUDA_VISIBLE_DEVICES": share}) for share in shares])
