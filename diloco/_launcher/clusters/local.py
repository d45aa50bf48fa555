"""All learners on this machine, each with its share of the GPUs and the cores."""

from __future__ import annotations

import ctypes
import os
import socket
from contextlib import suppress
from dataclasses import replace

from diloco._base.display.command import CommandError
from diloco._base.errors import counted
from diloco._base.installed import torch_versions
from diloco._launcher.clusters.cores import divide
from diloco._launcher.clusters.placement import Placement, Slot
from diloco._launcher.options import EVERYWHERE, LaunchOptions, endpoints, is_loopback

_MOST_RANKS = 1024
_NVML = "libnvidia-ml.so.1"


def _take_over_rocms_variable() -> None:
    """A torch for ROCm obeys CUDA_VISIBLE_DEVICES only if HIP_VISIBLE_DEVICES is not set."""
    if "HIP_VISIBLE_DEVICES" in os.environ and torch_versions().get("hip"):
        os.environ["CUDA_VISIBLE_DEVICES"] = os.environ.pop("HIP_VISIBLE_DEVICES")


def visible_gpus() -> list[str]:
    _take_over_rocms_variable()
    if (named := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        return [] if named.strip() == "-1" else [gpu.strip() for gpu in named.split(",") if gpu.strip()]
    return [str(index) for index in range(_count_gpus())]


def _count_gpus() -> int:
    """Asks NVIDIA's library as torch would, because importing torch would delay the launch by seconds."""
    versions, count = torch_versions(), ctypes.c_uint()
    if not (versions.get("cuda") or versions.get("hip")):
        return 0
    with suppress(OSError):
        nvml = ctypes.CDLL(_NVML)
        if versions.get("cuda") and not (nvml.nvmlInit() or nvml.nvmlDeviceGetCount_v2(ctypes.byref(count))):
            return count.value
    import torch

    return torch.cuda.device_count()


def placement(options: LaunchOptions) -> Placement:
    if (ranks := options.learners * options.ranks) > _MOST_RANKS:
        raise CommandError(f"--learners and --ranks: expected at most {_MOST_RANKS:,} ranks on one host, got {ranks:,}")
    _take_over_rocms_variable()
    shares, shard_gpus, unused = _divide_gpus(options)
    cores = divide(options, options.learners * options.ranks, any(shares))
    slots = [Slot(variables=cores.variables_of_rank | {"CUDA_VISIBLE_DEVICES": ",".join(share)}) for share in shares]
    listen = endpoints(options.bound)
    ports, interface = [port for _, port in listen], listen[0][0] if listen else "127.0.0.1"
    placed = Placement(slots, options.keys, ports=ports, cores=cores, shard_gpus=shard_gpus, unused_gpus=unused)
    if is_loopback(interface) or options.bind:
        return replace(placed, host="127.0.0.1" if interface in EVERYWHERE else interface, interface=interface)
    return replace(placed, interface="[::]" if socket.has_dualstack_ipv6() else "")  # The address may be a router's.


def _divide_gpus(options: LaunchOptions) -> tuple[list[list[str]], list[str], int]:
    """Returns the GPUs of each learner, those of the shards, which are the last ones, and how many are left."""
    gpus = [] if (options.gpus == 0 or not options.learners) and not options.syncer_gpus else visible_gpus()
    if options.syncer_gpus and not gpus:
        raise CommandError("--merge-device cuda: expected a GPU, and none is visible; leave it out to merge on the CPU")
    left = len(gpus) - options.syncer_gpus
    each = (
        options.gpus
        if options.gpus is not None
        else max(options.ranks, left // max(1, options.learners))
        if gpus
        else 0
    )
    if each * options.learners > left:
        wanted = counted(each * options.learners + options.syncer_gpus, "GPU")
        shards = " and one for each shard" if options.syncer_gpus else ""
        own = list(dict.fromkeys(gpus))
        shared = [own[i % len(own)] for i in range(each * options.learners + options.syncer_gpus) if len(own) >= each]
        sharing = f", or share GPUs by naming them again, as in CUDA_VISIBLE_DEVICES={','.join(shared)}"
        raise CommandError(
            f"expected {wanted}, {each} for each learner{shards}, and {counted(len(gpus), 'is', 'are')} visible. "
            f"Start fewer learners or ranks, or train on the CPU with --gpus 0{sharing if shared else ''}"
        )
    shares = [gpus[index * each : (index + 1) * each] for index in range(options.learners)]
    for name, share in zip(options.names, shares, strict=True):
        if len(set(share)) < len(share):
            raise CommandError(
                f"CUDA_VISIBLE_DEVICES: expected different GPUs within a learner, and {name} would get "
                f"{','.join(share)}, of which CUDA uses none. List each learner's GPUs in turn, as in 0,1,0,1"
            )
    return shares, gpus[left:], left - each * options.learners
