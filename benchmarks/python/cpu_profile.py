"""Where the CPU time of the native benchmarks goes, beside their yardsticks: a Markdown table in ms a run.

    python benchmarks/python/cpu_profile.py

Needs `perf` (Debian: linux-perf), and root for the kernel's share.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from functools import partial

from diloco._lab.native import _C_lab

# By words in the name of a function or its library; the first that fits.
GROUPS = {
    "kernel": ("[kernel",),
    "copies": ("memmove", "memcpy", "kernels::stream"),
    "checksums": ("xxhash",),
    "norms": ("block_squares",),
    "directions": ("weighted_sum",),
    "merge step": ("merge_step",),
    "difference": ("fragment_diff",),
    "other": ("",),
}


def profile(run: Callable[[], float], seconds: float) -> list[float]:
    """CPU milliseconds of one run: all, then by group."""
    with tempfile.NamedTemporaryFile() as data:
        record = ["perf", "record", "-q", "-e", "cpu-clock", "-o", data.name, "-p", str(os.getpid())]
        perf = subprocess.Popen([*record, "--", "sh", "-c", f"echo; sleep {seconds}"], stdout=subprocess.PIPE)
        perf.stdout.readline()  # it cannot attach while threads come and go
        runs, cpu = 0, time.process_time()
        while runs == 0 or perf.poll() is None:
            run()
            runs += 1
        each_ms = 1e3 * (time.process_time() - cpu) / runs
        samples = subprocess.check_output(
            ["perf", "script", "-i", data.name, "-F", "ip,sym,dso"], text=True
        ).splitlines()
    counts = Counter(
        next(group for group, words in GROUPS.items() if any(w in line for w in words)) for line in samples
    )
    return [each_ms, *(each_ms * counts[group] / max(1, len(samples)) for group in GROUPS)]


def rows(seconds: float, title: str, native: _C_lab.BenchWorkloads, *names: str) -> None:
    for name in names:
        native.run(name)
    for name in names:
        cells = [f"{ms:.1f}" if ms >= 0.05 else "" for ms in profile(partial(native.run, name), seconds)]
        print(f"| {title}: {name} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--million", type=int, default=16, help="parameters of the model, in millions")
    parser.add_argument("--seconds", type=float, default=2.0, help="how long each row is sampled")
    given = parser.parse_args()
    million, seconds = given.million, given.seconds
    if million < 1 or not seconds > 0:
        parser.error(f"expected --million and --seconds above 0, got {million} and {seconds}")
    if not shutil.which("perf"):
        sys.exit("perf is not installed; on Debian: apt-get install linux-perf")
    print(f"| run | all | {' | '.join(GROUPS)} |\n{'|---' * (len(GROUPS) + 2)}|")
    for dtype in ("f32", "bf16"):
        (work := _C_lab.BenchWorkloads(2)).add_merge(million * 1_000_000, 1_000_000, 8, dtype == "bf16")
        rows(seconds, f"8 x {million} M, {dtype}", work, "mean", "rda from memory")
    (work := _C_lab.BenchWorkloads(1)).add_staging(million * 1_000_000, 1_000_000)
    rows(seconds, f"{million} M, bf16", work, "stage")


if __name__ == "__main__":
    main()
