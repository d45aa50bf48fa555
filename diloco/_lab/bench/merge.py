"""`diloco bench merge`: the radial-directional average beside what memory gives, and beside eager torch."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from diloco._lab.bench.rows import Row, speed_row, time_row
from diloco._lab.bench.timing import in_turn
from diloco._lab.native import _C_lab

MEMBERS = 8
MEMORY_PER_ELEMENT = 8 * MEMBERS + 80  # bytes, for all shapes one after the other
_LR, _MOMENTUM = 0.7, 0.9
_SPIN_S = (
    0.05  # torch's threads stay on their cores for a while after their work; what is measured next must not see them
)
_TYPES = {False: torch.float32, True: torch.bfloat16}


@dataclass(frozen=True)
class MergeCase:
    """Gives the size of the tensors, and how many times as fast as torch's the merge must be."""

    tensor: int
    size: str  # in the names of rows
    bf16: bool
    torch_goal: float

    @property
    def dtype(self) -> str:
        return "bf16" if self.bf16 else "f32"

    @property
    def text(self) -> str:
        tensors = "one tensor" if self.size == "one" else f"tensors of {self.size.upper()}"
        return f"{tensors}, {self.dtype}"


def shapes(elements: int) -> list[MergeCase]:
    return [
        MergeCase(10**6, "1m", False, 2.0),
        MergeCase(10**6, "1m", True, 4.0),
        MergeCase(16 * 10**3, "16k", True, 10.0),
        MergeCase(elements, "one", True, 20.0),
    ]


class TorchMerge:
    """Does the same merge in place with eager torch: norms, RDA of each tensor, Nesterov and the outgoing copy."""

    def __init__(self, elements: int, shape: MergeCase) -> None:
        sizes = [min(shape.tensor, elements - at) for at in range(0, elements, shape.tensor)]
        dtype = _TYPES[shape.bf16]
        generator = torch.Generator().manual_seed(1)
        self.deltas = [
            [torch.empty(n).uniform_(-1e-3, 1e-3, generator=generator).to(dtype) for _ in range(MEMBERS)] for n in sizes
        ]
        self.thetas = [torch.zeros(n) for n in sizes]
        self.momenta = [torch.zeros(n) for n in sizes]
        self.images = [torch.empty(n, dtype=dtype) for n in sizes]

    @torch.no_grad()
    def run(self) -> float:
        start = time.perf_counter()
        for deltas, theta, momentum, image in zip(self.deltas, self.thetas, self.momenta, self.images, strict=True):
            merged = _rda(deltas)
            momentum.mul_(_MOMENTUM).add_(merged)
            theta.add_(merged, alpha=-_LR).add_(momentum, alpha=-_LR * _MOMENTUM)
            image.copy_(theta)
        took = time.perf_counter() - start
        time.sleep(_SPIN_S)
        return took


def _rda(deltas: list[Tensor]) -> Tensor:
    norms = torch.stack([torch.linalg.vector_norm(delta, dtype=torch.float32) for delta in deltas])
    factors = (1 / norms).tolist()
    direction: Tensor = deltas[0].float() * factors[0]
    for delta, factor in zip(deltas[1:], factors[1:], strict=True):
        direction.add_(delta, alpha=factor)
    direction.mul_(norms.mean() / torch.linalg.vector_norm(direction))
    return direction


def measure(elements: int, megabytes: int, turns: int, threads: int, say: Callable[[str], None]) -> list[Row]:
    """Measures the merge of each shape, and tells `say` which. `megabytes` is the size of a triad array."""
    rows: list[Row] = []
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        for shape in shapes(elements):
            say(f"merge of {MEMBERS} contributions of {elements / 1e6:g} M elements, {shape.text}")
            rows += _rows(elements, megabytes, turns, threads, shape)
    finally:
        torch.set_num_threads(before)
    return rows


def _rows(elements: int, megabytes: int, turns: int, threads: int, shape: MergeCase) -> Iterator[Row]:
    native = _C_lab.BenchWorkloads(threads)
    native.add_memory(megabytes)
    native.add_merge(elements, shape.tensor, MEMBERS, shape.bf16)
    in_torch = TorchMerge(elements, shape)
    runs = {name: partial(native.run, name) for name in ("triad", "mean", "rda", "rda from memory")}
    seconds = in_turn({**runs, "torch": in_torch.run}, turns)
    moved = {name: (native.bytes()[name], seconds[name]) for name in runs}
    if shape.size == "1m" and shape.bf16:
        text = f"RDA + Nesterov from memory, {shape.text}"
        yield speed_row("merge_rda_bf16", text, moved["rda from memory"], moved["triad"], "triad", 1.0)
        text = f"RDA from last byte to weights, {shape.text}"
        yield time_row("merge_rda_arrived_bf16", text, seconds["rda"], seconds["mean"], "weighted mean", "<=", 1.5)
    name, text = f"merge_rda_torch_{shape.size}_{shape.dtype}", f"RDA + Nesterov from memory, {shape.text}"
    ours = seconds["rda from memory"]
    yield time_row(name, text, ours, seconds["torch"], "eager torch in place", ">=", shape.torch_goal)
