"""The warning of a launch on GPUs with a build that lacks the CUDA kernels."""

from __future__ import annotations

import os

from diloco._base.errors import coded
from diloco._base.installed import torch_versions
from diloco._base.light import light
from diloco._launcher.clusters.placement import Placement
from diloco._launcher.options import LaunchOptions

_NVCC = "pip install 'cuda-toolkit[nvcc,crt,nvvm,cccl]'"
_REBUILD = "pip install -v --force-reinstall --no-deps --no-cache-dir ."  # With -v, the build says if nvcc is at fault.


def missing_kernels(options: LaunchOptions, placement: Placement) -> str:
    """Returns the warning, or "" if there is no reason for one."""
    if light.CUDA_KERNELS or not (options.merge_device.startswith("cuda") or _trains_on_gpus(options, placement)):
        return ""
    cuda = torch_versions().get("cuda")
    if torch_versions().get("hip"):
        text = "Warning: diloco has no kernels for AMD's GPUs, so the CPU encodes the updates, and no GPU can merge."
        return coded("no-cuda-kernels", text)
    if not cuda:
        remedy = f"install a torch for CUDA 13, and run `{_NVCC} && {_REBUILD}`"
    elif cuda.startswith("12."):  # its pip packages have no nvcc
        remedy = f"set CUDA_HOME to a toolkit of CUDA 12.8 or 12.9, and run `{_REBUILD}`"
    else:
        remedy = f"run `{_NVCC} && {_REBUILD}`"
    return coded(
        "no-cuda-kernels",
        "Warning: diloco was built without its CUDA kernels, so the CPU encodes the updates of GPU learners, and no "
        f"GPU can merge. To build them, {remedy} in diloco's clone.",
    )


def _trains_on_gpus(options: LaunchOptions, placement: Placement) -> bool:
    if not options.learners or options.gpus == 0:
        return False
    if options.gpus or placement.in_pod or os.environ.get("SLURM_JOB_GPUS"):
        return True
    return any(slot.variables.get("CUDA_VISIBLE_DEVICES") for slot in placement.slots)
