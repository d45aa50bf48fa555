"""Trains pairs of models whose isotropic merges multiply in f32 and in bf16, in simulated time.

    .venv/bin/python -m benchmarks.quality.bf16_merge

The rounding to bf16 is emulated, so any processor can run this.
"""

from __future__ import annotations

import statistics

import torch

from benchmarks.quality.run import Run, decoupled

SEEDS = 3


def main() -> None:
    torch.set_num_threads(1)
    changes = []
    for seed in range(SEEDS):
        run = Run("preset=auto", "gpt-wide", learners=2, lr=2e-3, seed=seed, steps=200)
        f32, bf16 = (decoupled(run, bf16_products).loss for bf16_products in (False, True))
        changes.append(bf16 / f32 - 1)
        print(f"seed {seed}: held-out loss {f32:.4f} in f32 and {bf16:.4f} in bf16, {changes[-1]:+.2%}", flush=True)
    print(f"mean {statistics.mean(changes):+.2%}, standard error {statistics.stdev(changes) / SEEDS**0.5:.2%}")


if __name__ == "__main__":
    main()
