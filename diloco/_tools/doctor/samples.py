"""Times samples of a run's work on this machine, and extrapolates them to the whole model."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping

import torch

from diloco._base.light import light
from diloco._model.native import _C
from diloco._model.parameters import Spec
from diloco._tools.doctor.model import parameter_count
from diloco._tools.forecast.workload import MergeCost
from diloco._tools.report import cores

_IN_A_SYNCER = 1.2  # it also validates, takes checksums and has cold caches; fitted to runs of GPT-2
_SAMPLE = 1 << 22  # elements for each thread; larger matrices are merged at about the same rate
_MOST_THREADS, _MANY_MEMBERS = 8, 9


def has_gpu_with_kernels() -> bool:
    return light.CUDA_KERNELS and torch.cuda.is_available()


def merge_seconds(specs: list[Spec], settings: dict[str, str], members: int, threads: int, device: str = "") -> float:
    """One sync of the model, extrapolated from real rounds of its costliest matrix. `settings` are complete."""
    stacks = _C.iso_stacks(specs, settings)
    side = math.isqrt(min(4 * _SAMPLE, parameter_count(specs))) + 1
    _, *shape = max(stacks, key=lambda stack: math.prod(stack) * min(stack[1:]), default=(1, side, side))
    shrink = 1.0 if device else max(1.0, math.sqrt(math.prod(shape) / (threads * _SAMPLE)))
    sample: list[Spec] = [("sample", [math.ceil(size / shrink) for size in shape], "float32", [])]
    rule = "iso" if stacks else settings["merge"].replace("iso", "mean")
    alone = settings | {"num_fragments": "1", "merge_overrides": f"sample={rule}", "iso_gain": "1", "iso_floor": "0"}
    native = _C.Workloads(threads)
    native.add_sync(sample, alone, min(members, 64), device)
    native.run("sync")  # to warm up
    took = statistics.median(native.run("sync") for _ in range(3))
    return _IN_A_SYNCER * took * _work(specs, settings) / _work(sample, alone)


def _work(specs: list[Spec], settings: dict[str, str]) -> float:
    return sum(work for _, _, work in _C.fragment_loads(specs, settings))


def merge_cost(specs: list[Spec], given: dict[str, str], device: str = "") -> MergeCost:
    """A GPU is timed if `device` names one or this machine has one. Raises ValueError if that `device` fails."""
    settings = light.complete_settings(given)
    threads = min(_MOST_THREADS, math.ceil(cores() / 2))  # The learners have the others.
    averaged = settings | {"merge": "mean", "iso_gain": "1", "iso_floor": "0"}
    one, many = (threads * merge_seconds(specs, averaged, members, threads) for members in (1, _MANY_MEMBERS))
    member_core_s = max(0.0, many - one) / (_MANY_MEMBERS - 1)
    core_s = max(0.0, threads * merge_seconds(specs, settings, 1, threads) - member_core_s)
    cost = MergeCost(core_s, member_core_s, MergeCost.assumed(_C.fragment_loads(specs, given)).gpu_s)
    if not (device or has_gpu_with_kernels()):
        return cost
    try:
        return cost._replace(gpu_s=merge_seconds(specs, settings, 1, threads, device or "cuda"))
    except RuntimeError as error:
        if device:
            raise ValueError(str(error).partition("\n")[0]) from None
        return cost  # Other work has filled this GPU.


def codec_seconds(specs: list[Spec], settings: Mapping[str, str], threads: int = 1) -> tuple[float, float]:
    """What a learner's CPU needs to encode the model, and to decode what it sent and what it gets."""
    count = parameter_count(specs)
    sample, native = max(1, min(count, _SAMPLE)), _C.Workloads(threads)
    native.add_codec(sample)
    codec = settings["wire_dtype"] if f"encode {settings['wire_dtype']}" in native.bytes() else "bf16"
    encode, decode = (min(native.run(f"{what} {codec}") for _ in range(3)) for what in ("encode", "decode"))
    return encode * count / sample, 2 * decode * count / sample
