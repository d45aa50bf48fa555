"""The isotropic merge beside the same iterations in eager torch, and its cost per sync for three model sizes.

    .venv/bin/python benchmarks/python/iso_cost.py [--threads N] [--quick]

The operator runs the syncer's kernel, and both it and eager torch get --threads. Exit status 1 if the operator has less
than 0.7 of torch's speed.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial

import torch

from diloco._tools.bench.rows import Row, table
from diloco._tools.bench.timing import in_turn, ratios

GOAL = 0.7
COMPARED = [(768, 768), (3072, 768), (2048, 2048), (2048, 8192)]
# The hidden matrices of one layer, and the number of layers.
MODELS = {
    "GPT-2, 124 M": ([(768, 2304), (768, 768), (768, 3072), (3072, 768)], 12),
    "Llama 3.2, 1 B": ([(2048, 2048)] * 2 + [(512, 2048)] * 2 + [(8192, 2048)] * 2 + [(2048, 8192)], 16),
    "Llama 3, 8 B": ([(4096, 4096)] * 2 + [(1024, 4096)] * 2 + [(14336, 4096)] * 2 + [(4096, 14336)], 32),
}


def eager(matrix: torch.Tensor) -> torch.Tensor:
    tall = matrix.shape[0] > matrix.shape[1]
    flat = (matrix.T if tall else matrix) / matrix.norm()
    for _ in range(5):
        gram = flat @ flat.T
        flat = torch.addmm(flat, torch.addmm(gram, gram, gram, beta=-4.7750, alpha=2.0315), flat, beta=3.4445)
    flat = flat.T if tall else flat
    return flat * ((matrix * flat).sum() / flat.square().sum())


def seconds(rule: Callable[[torch.Tensor], torch.Tensor], matrix: torch.Tensor) -> float:
    began = time.perf_counter()
    rule(matrix)
    return time.perf_counter() - began


def compare(shape: tuple[int, int], turns: int) -> Row:
    matrix = torch.randn(shape)
    rules = {"ours": torch.ops.diloco.isotropic, "eager": eager}
    took = in_turn({name: partial(seconds, rule, matrix) for name, rule in rules.items()}, turns)
    ours, theirs = (1e3 * statistics.median(took[name]) for name in rules)
    text, speed = f"{shape[0]} x {shape[1]}", ratios(took["eager"], took["ours"])
    return Row.beside(text, text, ours, "ms", theirs, "speed beside eager torch", speed, ">=", GOAL)


def cost_per_sync(matrices: list[tuple[int, int]], layers: int) -> float:
    """Each shape is timed once."""
    took = {shape: seconds(torch.ops.diloco.isotropic, torch.randn(shape)) for shape in set(matrices)}
    return layers * sum(took[shape] for shape in matrices)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--quick", action="store_true", help="the smallest matrices and model only")
    given = parser.parse_args()
    torch.set_num_threads(given.threads)
    rows = [compare(shape, turns=3) for shape in COMPARED[: 2 if given.quick else None]]
    print(table(rows))
    for name, model in list(MODELS.items())[: 1 if given.quick else None]:
        print(f"{name}: {cost_per_sync(*model):.3g} s per sync with --threads {given.threads}", flush=True)
    return 0 if all(row.reached for row in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
