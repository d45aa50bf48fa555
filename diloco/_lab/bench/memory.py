"""`diloco bench memory`: what this machine's memory gives, the yardstick of other benchmarks."""

from __future__ import annotations

import statistics
from functools import partial

from diloco._lab.bench.timing import in_turn
from diloco._lab.native import _C_lab

NAMES = ("read", "copy", "triad")


def measure(threads: list[int], megabytes: int, turns: int) -> dict[int, dict[str, dict[str, float]]]:
    """Returns the best and the median GB/s by threads and name. It needs three times `megabytes` of memory."""
    found = {}
    for count in threads:
        native = _C_lab.BenchWorkloads(count)
        native.add_memory(megabytes)
        size = native.bytes()
        seconds = in_turn({name: partial(native.run, name) for name in NAMES}, turns)
        found[count] = {
            name: {
                "best": size[name] / min(seconds[name]) / 1e9,
                "median": size[name] / statistics.median(seconds[name]) / 1e9,
            }
            for name in NAMES
        }
    return found
