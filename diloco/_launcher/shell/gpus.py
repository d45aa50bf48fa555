"""Finds the GPUs on which the syncer could merge. It asks nvidia-smi, because CUDA would take memory on each."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from contextlib import suppress

from diloco._base.light import light
from diloco._launcher.core.events import Gpu

_FIELDS = "index,uuid,compute_mode,mig.mode.current,memory.used,memory.free,memory.total,name"


def survey_gpus() -> list[Gpu]:
    """Returns none if this build cannot merge on a GPU, or if nvidia-smi does not answer."""
    if light.CUDA_KERNELS:
        with suppress(OSError, subprocess.SubprocessError):
            command = ["nvidia-smi", f"--query-gpu={_FIELDS}", "--format=csv,noheader,nounits"]
            listing = subprocess.run(command, capture_output=True, check=True, timeout=20).stdout
            return usable_gpus(listing.decode(errors="replace"), os.environ)
    return []


def usable_gpus(listing: str, variables: Mapping[str, str]) -> list[Gpu]:
    """Returns the listed GPUs that are surely visible to the launch, and that several processes may share."""
    rows = [row for line in listing.splitlines() if len(row := [word.strip() for word in line.split(",", 7)]) == 8]
    # CUDA numbers the fastest GPU first, and nvidia-smi goes by the bus.
    same_order = len({row[-1] for row in rows}) == 1 or variables.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID"
    named = [word.strip() for word in variables.get("CUDA_VISIBLE_DEVICES", "GPU-").split(",")]
    return [
        Gpu(index, uuid, *(int(mebibytes) << 20 for mebibytes in memory))
        for index, uuid, mode, mig, *memory, _ in rows
        if mode == "Default" and mig != "Enabled" and all(map(str.isdecimal, memory))
        if any(uuid.startswith(name) if name.startswith("GPU-") else same_order and name == index for name in named)
    ]
