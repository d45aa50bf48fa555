"""Measures diloco on this machine's GPUs. It needs no network, and one GPU is enough.

    python -m benchmarks.gpu [PART ...]     runs these parts, or all of them
    python -m benchmarks.gpu --rehearse     does the same at tiny sizes, which a CPU can run
    python -m benchmarks.gpu.tables FILE    turns the results into the tables of docs/results/gpu.md

Each run is stored when it ends and is never repeated, so the same command continues after any interruption.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch

from benchmarks.gpu import faults, kernels, merge, overhead, quality
from benchmarks.gpu.bench import Bench
from benchmarks.gpu.sizes import REAL, TINY

PARTS: dict[str, Callable[[Bench], object]] = {
    "alone": partial(quality.alone, optimizer="adamw"),
    "learners": partial(quality.learners, optimizer="adamw"),
    "ddp": partial(quality.ddp, optimizer="adamw"),
    "islands": faults.measure,
    "overhead": overhead.measure,
    "gpu-merge": quality.merged_on_gpu,
    "merge-time": merge.measure,
    "kernels": kernels.measure,
    "muon-alone": partial(quality.alone, optimizer="muon"),
    "muon-learners": partial(quality.learners, optimizer="muon"),
    "muon-ddp": partial(quality.ddp, optimizer="muon"),
}


def out_of_time(*_: object) -> None:
    raise TimeoutError("the part has used its time; the same command continues it")


def run_part(bench: Bench, name: str) -> bool:
    """Returns whether the part is complete."""
    began = time.monotonic()
    bench.deadline = began + bench.sizes.part_limit_s
    previous = signal.signal(signal.SIGALRM, out_of_time)
    signal.alarm(bench.sizes.part_limit_s)
    try:
        PARTS[name](bench)
    except Exception:
        print(f"{name}: FAILED\n{traceback.format_exc()}", flush=True)
        return False
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, previous)
        torch.cuda.empty_cache()
    print(f"{name}: complete after {time.monotonic() - began:.0f} s", flush=True)
    return True


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)}")
    parser.add_argument("--rehearse", action="store_true", help="use sizes whose results mean nothing")
    parser.add_argument("--out", type=Path, metavar="DIRECTORY", help="for results.json, the text and the logs")
    given = parser.parse_args(argv)
    if unknown := [name for name in given.parts if name not in PARTS]:
        parser.error(f"expected parts among {', '.join(PARTS)}, got {', '.join(unknown)}")
    if not (given.rehearse or torch.cuda.is_available()):
        parser.error("this torch finds no CUDA device; --rehearse runs without one")
    out = given.out or Path("build", "gpu-rehearsal" if given.rehearse else "gpu-benchmark")
    bench = Bench(out.resolve(), TINY if given.rehearse else REAL)
    complete = [run_part(bench, name) for name in given.parts or PARTS]
    print(f"The results are in {bench.file}.")
    return 0 if all(complete) else 1


if __name__ == "__main__":
    sys.exit(main())
