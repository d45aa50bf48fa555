"""Without a syncer on GPUs. `make test-gpu` runs these tests, and a plain pytest run does not.

Each test says what it lacks when it is skipped. The numbers are compared with those of a Gloo group on the CPU.
"""

from __future__ import annotations

import functools
import json
import os
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import distributed

import diloco  # noqa: F401  (registers the operators that are asked for below)
from diloco._lab.testing import LearnerProcess

pytestmark = pytest.mark.timeout(300)

GPUS = torch.cuda.device_count()
OPERATORS = ("fragment_diff", "fragment_adopt", "mean_merge", "rda_merge", "outer_step")
# NCCL wants a GPU for each rank, so on one GPU the group has one rank.
NCCL_DEVICES = ["cuda:0", "cuda:1"][:GPUS]
KERNELS = all(torch._C._dispatch_has_kernel_for_dispatch_key(f"diloco::{name}", "CUDA") for name in OPERATORS)
MAY_SKIP = os.environ.get("REQUIRE_GPU") != "1"  # Otherwise a report would say "passed" of tests that have not run.
needs_nccl = pytest.mark.skipif(MAY_SKIP and not distributed.is_nccl_available(), reason="this torch has no NCCL")
needs_two_gpus = pytest.mark.skipif(GPUS < 2, reason=f"needs two GPUs, found {GPUS}")
needs_a_gpu = pytest.mark.skipif(MAY_SKIP and GPUS < 1, reason="needs a GPU, found none")
needs_kernels = pytest.mark.skipif(MAY_SKIP and not KERNELS, reason="this build of diloco has no CUDA kernels")

RUNS: dict[str, dict[str, Any]] = {
    "diloco": {"preset": "diloco", "sync_every": 5},
    "streaming": {"preset": "streaming", "sync_every": 6, "num_fragments": 2, "overlap_steps": 2},
    "rda": {
        "preset": "none",
        "mode": "lockstep",
        "sync_every": 4,
        "num_fragments": 2,
        "overlap_steps": 1,
        "wire_dtype": "f32",
    },
}


def reports(event: str, backend: str, devices: Sequence[str], run: str) -> list[Any]:
    """Starts a rank on each device, and returns what each has said."""
    script = Path(__file__).with_name("rank.py")
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        ranks = []
        for rank, device in enumerate(devices):
            arguments = (f"{folder}/store", rank, len(devices), backend, device, json.dumps(RUNS[run]))
            ranks.append(stack.enter_context(LearnerProcess(*arguments, script=script, name=f"rank {rank}")))
        return [rank.wait_for(event, timeout_s=60) for rank in ranks]


@functools.cache
def on_the_cpu(ranks: int, run: str) -> list[Any]:
    return reports("done", "gloo", ["cpu"] * ranks, run)


def flat(weights: list[list[float]]) -> torch.Tensor:
    return torch.cat([torch.tensor(values, dtype=torch.float64) for values in weights])


def assert_as_on_the_cpu(done: list[Any], run: str) -> None:
    wanted = flat(on_the_cpu(len(done), run)[0]["weights"])
    assert done[0]["weights"] == done[-1]["weights"]  # bit for bit
    assert done[0]["merges"] >= 5
    assert float((flat(done[0]["weights"]) - wanted).norm() / wanted.norm()) <= 1e-5


@needs_nccl
@needs_a_gpu
@needs_kernels
@pytest.mark.parametrize("run", RUNS)
def test_ranks_over_nccl(run: str) -> None:
    done = reports("done", "nccl", NCCL_DEVICES, run)
    assert {one["waited_s"] for one in done} == {0.0}
    assert_as_on_the_cpu(done, run)


@needs_nccl
@needs_a_gpu
@pytest.mark.skipif(KERNELS, reason="this build of diloco has CUDA kernels")
def test_nccl_without_kernels_goes_through_host_memory() -> None:
    assert_as_on_the_cpu(reports("done", "nccl", NCCL_DEVICES, "diloco"), "diloco")


@needs_a_gpu
@pytest.mark.parametrize("run", RUNS)
def test_gloo_with_the_model_on_a_gpu_goes_through_host_memory(run: str) -> None:
    assert_as_on_the_cpu(reports("done", "gloo", ["cuda:0", f"cuda:{GPUS - 1}"], run), run)


@needs_nccl
@needs_two_gpus
def test_a_model_on_the_cpu_over_nccl_is_refused() -> None:
    for one in reports("refused", "nccl", ["cpu", "cpu"], "diloco"):
        assert "cannot move tensors that are on cpu" in one["text"]


@pytest.mark.parametrize("ranks", sorted({len(NCCL_DEVICES) or 1, 2}))
@pytest.mark.parametrize("run", RUNS)
def test_the_ranks_of_these_tests_on_the_cpu(run: str, ranks: int) -> None:
    """Runs everywhere, so that the rest does not rot unseen."""
    done = on_the_cpu(ranks, run)
    assert done[0]["weights"] == done[-1]["weights"] and done[0]["merges"] >= 5
