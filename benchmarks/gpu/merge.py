"""The time of one sync's merge for the shapes of Llama 3.2 1B with the default settings, on the GPU and on the CPU.

It includes the host's part: the copies to the device and back, the outer step and the encoding of the downlink.
"""

from __future__ import annotations

import os
import statistics
from functools import partial

from torch.profiler import profile

from benchmarks.gpu.bench import Bench, Result
from benchmarks.gpu.llama import device_type
from diloco import _C
from diloco._base.light import light

MEMBERS, REPEATS = 8, 3


def llama_shapes(shrink: int) -> dict[str, list[int]]:
    width, shapes = 2048 // shrink, {"embed_tokens.weight": [128_256 // shrink, 2048 // shrink]}
    rows = {"q": width, "k": width // 4, "v": width // 4, "o": width, "gate": 4 * width, "up": 4 * width}
    for layer in range(16):
        shapes |= {f"layers.{layer}.{name}_proj.weight": [count, width] for name, count in rows.items()}
        shapes[f"layers.{layer}.down_proj.weight"] = [width, 4 * width]
    return shapes


def device_seconds(work: _C.Workloads) -> Result:
    """Returns how long the GPU is busy during one sync, by the kind of its work."""
    with profile() as profiler:
        work.run("sync")
    seconds = {"upload_s": 0.0, "download_s": 0.0, "kernels_s": 0.0}
    for event in profiler.events():
        if event.device_type.name == "CUDA":
            kind = "upload_s" if "HtoD" in event.name else "download_s" if "DtoH" in event.name else "kernels_s"
            seconds[kind] += event.device_time / 1e6
    return seconds


def time_sync(bench: Bench, device: str) -> Result:
    """Without a `device`, the host merges."""
    shapes = llama_shapes(bench.sizes.merge_divisor)
    work = _C.Workloads(len(os.sched_getaffinity(0)))
    settings = light.complete_settings({})
    work.add_sync([(name, shape, "bfloat16", []) for name, shape in shapes.items()], settings, MEMBERS, device)
    if not device:
        return {"seconds": work.run("sync")}
    work.run("sync")  # This fills the allocators.
    return {"seconds": statistics.median(work.run("sync") for _ in range(REPEATS))} | device_seconds(work)


def measure(bench: Bench) -> None:
    bench.once("merge/gpu", partial(time_sync, bench, device_type()))
    bench.once("merge/cpu", partial(time_sync, bench, ""))
