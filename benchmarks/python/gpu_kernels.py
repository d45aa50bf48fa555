"""The operators torch.ops.diloco.* on one device against its copy bandwidth and against eager torch.

    python benchmarks/python/gpu_kernels.py                      cuda, 16 M parameters, 8 members
    python benchmarks/python/gpu_kernels.py --device cpu --elements 100000

Needed bytes count each array once per pass; the yardstick, taken in the same run, is torch's copy of an array larger
than any cache, its bytes counted once read and once written. The ratio is that of the least of --repeats timings.
The last column says how many times as fast an operator is as the same computation in eager torch.
"""

from __future__ import annotations

import argparse
import copy
import functools
import json
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import diloco

OPS = torch.ops.diloco
NESTEROV = "outer_optimizer=nesterov outer_lr=0.7 outer_momentum=0.9"
TOLERANCE = 1e-4  # It is relative to the norm. Eager torch sums in float32, and in another order.


def timings(call: Callable[[], object], device: str, repeats: int) -> list[float]:
    """Seconds of each call, on the device's own clock where it has one."""
    call()
    taken = []
    for _ in range(repeats):
        if device.startswith("cuda"):
            begin, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))  # type: ignore[no-untyped-call]
            begin.record()
            call()
            end.record()
            end.synchronize()
            taken.append(begin.elapsed_time(end) / 1e3)
        else:
            started = time.perf_counter()
            call()
            taken.append(time.perf_counter() - started)
    return taken


class Fragment:
    """One fragment of `tensors` equal matrices on the device, and what `members` learners sent for it."""

    def __init__(self, device: str, elements: int, tensors: int, members: int, bf16: bool) -> None:
        each = elements // tensors
        self.elements, self.members, self.width = each * tensors, members, 2 if bf16 else 4
        stride = (each * self.width + 63) // 64 * 64
        self.offsets, self.numels = [stride * i for i in range(tensors)], [each] * tensors
        self.codecs, self.rda = [int(bf16)] * tensors, [True] * tensors
        self.params = [torch.randn(each, device=device) for _ in range(tensors)]
        self.anchors = [torch.randn(each, device=device) for _ in range(tensors)]
        self.theta, self.momentum = torch.randn(self.elements, device=device), torch.zeros(self.elements, device=device)
        self.gradient, self.norms = torch.randn_like(self.theta), torch.zeros(tensors, device=device)
        self.weights = torch.arange(1.0, members + 1, dtype=torch.float64, device=device)
        self.payloads = [torch.zeros(stride * tensors, dtype=torch.uint8, device=device) for _ in range(members)]
        for payload in self.payloads:
            OPS.fragment_encode(torch.randn_like(self.theta), payload, self.offsets, self.numels, self.codecs)

    def parts(self, payload: Tensor) -> list[Tensor]:
        dtype = torch.bfloat16 if self.codecs[0] else torch.float32
        pairs = zip(self.offsets, self.numels, strict=True)
        return [payload[at : at + n * self.width].view(dtype) for at, n in pairs]

    def results(self) -> list[Tensor]:
        """Returns all that an operator writes."""
        sent = [part.float() for part in self.parts(self.payloads[0])]
        lists = (sent, self.params, self.anchors)
        return [*map(torch.cat, lists), self.theta, self.momentum, self.gradient, self.norms]

    def difference(self) -> None:
        OPS.fragment_diff(self.params, self.anchors, self.payloads[0], self.offsets, self.codecs)

    def eager_difference(self) -> None:
        for anchor, param, part in zip(self.anchors, self.params, self.parts(self.payloads[0]), strict=True):
            torch.sub(anchor, param, out=part)

    def image(self) -> None:
        OPS.fragment_encode(self.theta, self.payloads[0], self.offsets, self.numels, self.codecs)

    def eager_image(self) -> None:
        torch._foreach_copy_(self.parts(self.payloads[0]), torch.split(self.theta, self.numels))

    def measure_norms(self) -> None:
        self.norms = OPS.fragment_norms(self.payloads[0], self.offsets, self.numels, self.codecs)

    def eager_norms(self) -> None:
        self.norms = torch.stack(torch._foreach_norm(self.parts(self.payloads[0]), dtype=torch.float32)).double()

    def mean(self) -> None:
        OPS.mean_merge(self.payloads, self.weights, self.gradient, self.offsets, self.numels, self.codecs)

    def eager_mean(self) -> None:
        shares = (self.weights / self.weights.sum()).float()
        for total, parts in self._tensors():
            total.zero_()
            for part, share in zip(parts, shares, strict=True):
                total.addcmul_(part, share.reshape(1))

    def radial(self, gram: bool = False) -> None:
        OPS.rda_merge(
            self.payloads, self.weights, self.gradient, self.offsets, self.numels, self.codecs, self.rda, gram
        )

    def eager_radial(self) -> None:
        """It takes a tensor at a time, and stacks nothing."""
        shares = (self.weights / self.weights.sum()).float()
        for total, parts in self._tensors():
            values = [part.float() for part in parts]
            norms = torch._foreach_norm(values)
            total.zero_()
            for value, norm, share in zip(values, norms, shares, strict=True):
                total.addcmul_(value, share / norm)
            total.mul_((torch.stack(norms) * shares).sum() / total.norm())

    def nesterov(self) -> None:
        OPS.outer_step(self.gradient, self.theta, self.momentum, NESTEROV, 0)

    def eager_nesterov(self) -> None:
        self.momentum.mul_(0.9).add_(self.gradient)
        self.theta.sub_(self.gradient.add(self.momentum, alpha=0.9), alpha=0.7)

    def rebase(self) -> None:
        OPS.fragment_adopt(self.params, self.anchors, list(torch.split(self.theta, self.numels)), None, "rebase", 0.0)

    def eager_rebase(self) -> None:
        following = torch.split(self.theta, self.numels)
        torch._foreach_sub_(self.params, self.anchors)
        torch._foreach_add_(self.params, following)
        torch._foreach_copy_(self.anchors, following)

    def _tensors(self) -> Iterator[tuple[Tensor, tuple[Tensor, ...]]]:
        """Yields each tensor's part of the gradient, and what the members have sent for it."""
        sent = zip(*map(self.parts, self.payloads), strict=True)
        return zip(torch.split(self.gradient, self.numels), sent, strict=True)


Operation = Callable[[Fragment], None]


class Rows:
    def __init__(self, device: str, elements: int, repeats: int) -> None:
        self.rows: list[dict[str, Any]] = []
        self._device, self._repeats = device, repeats
        source = torch.randn(max(elements, 1 << 16), device=device)
        target = torch.empty_like(source)
        self.yardstick = 8 * source.numel() / min(timings(lambda: target.copy_(source), device, repeats))

    def add(self, given: Fragment, name: str, needed: int, operator: Operation, eager: Operation) -> None:
        """Times both on copies of the fragment, after it has checked that they compute the same."""
        ours, theirs = copy.deepcopy(given), copy.deepcopy(given)
        operator(ours)
        eager(theirs)
        for found, wanted in zip(ours.results(), theirs.results(), strict=True):
            if not (found - wanted).norm() <= TOLERANCE * wanted.norm():
                raise SystemExit(f"{name}: the operator and eager torch have different results")
        taken = timings(lambda: operator(ours), self._device, self._repeats)
        baseline = timings(lambda: eager(theirs), self._device, self._repeats)
        rate = needed / min(taken)
        row = {"name": name, "value": rate / 1e9, "median": needed / statistics.median(taken) / 1e9, "unit": "GB/s"}
        row |= {"yardstick": self.yardstick / 1e9, "ratio": rate / self.yardstick, "milliseconds": 1e3 * min(taken)}
        self.rows.append(row | {"against_eager": min(baseline) / min(taken)})


def measure(rows: Rows, one: Fragment) -> None:
    kind, n, received = "bf16" if one.codecs[0] else "f32", one.elements, one.members * one.elements * one.width
    add, gram = functools.partial(rows.add, one), functools.partial(Fragment.radial, gram=True)
    add(f"difference to {kind}", n * (8 + one.width), Fragment.difference, Fragment.eager_difference)
    add(f"image in {kind}", n * (4 + one.width), Fragment.image, Fragment.eager_image)
    add(f"norms of {kind}", n * one.width, Fragment.measure_norms, Fragment.eager_norms)
    add(f"weighted mean of {kind}", received + 4 * n, Fragment.mean, Fragment.eager_mean)
    add(f"RDA of {kind}, three passes", 2 * received + 12 * n, Fragment.radial, Fragment.eager_radial)
    add(f"RDA of {kind}, by inner products", 2 * received + 4 * n, gram, Fragment.eager_radial)
    if not one.codecs[0]:
        add("Nesterov", 20 * n, Fragment.nesterov, Fragment.eager_nesterov)
        add("adoption, rebase", 20 * n, Fragment.rebase, Fragment.eager_rebase)


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--elements", type=int, default=1 << 24)
    parser.add_argument("--tensors", type=int, default=16)
    parser.add_argument("--members", type=int, default=8)
    parser.add_argument("--repeats", type=int, default=20)
    parser.add_argument("--json", type=Path, metavar="FILE")
    given = parser.parse_args(argv)
    if given.device.startswith("cuda") and not torch.cuda.is_available():
        parser.error("device = cuda was asked for and this torch finds no CUDA device; use --device cpu")
    measured = Rows(given.device, given.elements, given.repeats)
    for bf16 in (False, True):
        measure(measured, Fragment(given.device, given.elements, given.tensors, given.members, bf16))
    rows = measured.rows
    name = torch.cuda.get_device_name() if given.device.startswith("cuda") else "CPU"
    print(
        f"{name}; diloco {diloco.__version__}, torch {torch.__version__}; "
        f"{given.elements} parameters in {given.tensors} tensors, {given.members} members"
    )
    print(f"copy bandwidth {rows[0]['yardstick']:.1f} GB/s")
    for row in rows:
        eager = f"   {row['against_eager']:.1f}x eager torch"
        print(
            f"{row['name']:34}{row['milliseconds']:10.3f} ms {row['value']:9.1f} GB/s  ratio {row['ratio']:.2f}{eager}"
        )
    if given.json:
        given.json.write_text(json.dumps({"device": name, "results": rows}, indent=1))
    return 0


if __name__ == "__main__":
    sys.exit(main())
