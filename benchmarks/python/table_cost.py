"""What the isotropic merge of its table adds to one sync of Llama-3.2-1B, in CPU time of one thread.

It times one layer and one row range of the table, and multiplies them by their numbers in the model.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable

from diloco._lab.bench.pretrain import LLAMA_LAYER, MEMBERS
from diloco._lab.bench.timing import in_turn
from diloco._lab.native import _C_lab

LAYERS, RANGES, RANGE = 16, 4, (32064, 2048)


def merge_of(shapes: dict[str, tuple[int, int]], shrink: int, settings: dict[str, str]) -> Callable[[], float]:
    native = _C_lab.BenchWorkloads(1)
    specs = [(name, [side // shrink for side in shape], "float32", []) for name, shape in shapes.items()]
    native.add_sync(specs, {"preset": "auto", "num_fragments": "1"} | settings, MEMBERS, "")

    def seconds() -> float:
        began = time.process_time()
        native.run("sync")
        return time.process_time() - began

    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--shrink", type=int, default=1, help="divides both sides of every matrix")
    given = parser.parse_args()
    parts = {"layer": {f"w{i}": shape for i, shape in enumerate(LLAMA_LAYER)}, "range": {"embed": RANGE}}
    rules = {"preset": {}, "averaged": {"iso_floor": "0"}}
    merges = {f"{rule} {part}": merge_of(parts[part], given.shrink, rules[rule]) for part in parts for rule in rules}
    took = {name: statistics.median(times) for name, times in in_turn(merges, given.turns).items()}
    ours, baseline = (LAYERS * took[f"{rule} layer"] + RANGES * took[f"{rule} range"] for rule in rules)
    print(f"A sync takes {ours:.1f} s, which is {ours / baseline:.2f} times as long as with iso_floor = 0.")


if __name__ == "__main__":
    main()
