"""How large the benchmark's models and runs are."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Job:
    """A Llama's shape, and the length of its training."""

    width: int
    layers: int
    vocabulary: int
    batch: int
    length: int
    steps: int


@dataclass(frozen=True)
class Sizes:
    name: str
    part_limit_s: int
    text_bytes: int
    held_out_batches: int
    llama: Job
    compiled: bool
    learners: int
    doublings: int  # A search moves the learning rate by at most so many factors of two.
    island: Job
    island_step_s: float
    trainers: dict[str, Job]
    merge_divisor: int  # It divides the sides of the 1 B model's matrices.
    kernel_elements: int


REAL = Sizes(
    name="real",
    part_limit_s=475,
    text_bytes=420_000_000,
    held_out_batches=32,
    llama=Job(width=512, layers=8, vocabulary=16384, batch=32, length=512, steps=6144),
    compiled=True,
    learners=8,
    doublings=4,
    island=Job(width=256, layers=2, vocabulary=16384, batch=8, length=256, steps=280),
    island_step_s=0.2,
    trainers={
        "124 M": Job(width=768, layers=12, vocabulary=50304, batch=16, length=1024, steps=240),
        "1 B": Job(width=2048, layers=20, vocabulary=50304, batch=16, length=1024, steps=80),
    },
    merge_divisor=1,
    kernel_elements=1 << 26,
)
TINY = Sizes(
    name="tiny",
    part_limit_s=1500,  # Two cores need minutes to start the islands.
    text_bytes=1_000_000,
    held_out_batches=4,
    llama=Job(width=64, layers=1, vocabulary=512, batch=4, length=32, steps=128),
    compiled=False,
    learners=2,
    doublings=1,
    island=Job(width=64, layers=1, vocabulary=512, batch=4, length=32, steps=160),
    island_step_s=0.2,
    trainers={"tiny": Job(width=64, layers=1, vocabulary=512, batch=2, length=16, steps=12)},
    merge_divisor=32,
    kernel_elements=1 << 16,
)
