"""The operators torch.ops.diloco.* against the device's copy bandwidth and against eager torch.

An operator's bytes count each array once for each pass that its algorithm needs, and a copy's are read and written.
"""

from __future__ import annotations

import copy
import statistics
import time
from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch import Tensor

from benchmarks.gpu.bench import Bench, Result
from benchmarks.gpu.llama import device_type

OPS = torch.ops.diloco
CODECS = {"f32": (0, 4.0), "bf16": (1, 2.0), "int4": (3, 33 / 64)}  # Each has a number, and bytes for an element.
BLOCK, GROUP = 4096, 128  # A block of int4 has a bf16 scale for each of its groups, and then their codes.
TENSORS, MEMBERS = 16, 8
CALLS, REPEATS = 10, 5
TOLERANCE = 1e-4  # It is relative to the norm. Eager torch sums in float32, and in another order.
INT4_TOLERANCE = 1e-2  # It also divides in another way, which rounds a few scales and codes to their neighbours.


def seconds_of(call: Callable[[], object]) -> float:
    """Returns the median time of a call among several that are queued together."""
    taken = []
    for _ in range(1 + REPEATS):
        began = time.perf_counter()
        for _ in range(CALLS):
            call()
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        taken.append((time.perf_counter() - began) / CALLS)
    return statistics.median(taken[1:])


def eager_encode(values: Tensor, part: Tensor, codec: str) -> None:
    if codec != "int4":
        part.view(torch.float32 if codec == "f32" else torch.bfloat16).copy_(values)
        return
    groups, blocks = values.view(-1, BLOCK // GROUP, GROUP), part.view(len(values) // BLOCK, -1)
    scales = (groups.abs().amax(-1, keepdim=True) / 7).bfloat16()
    low, high = ((groups * scales.float().reciprocal()).round().to(torch.int8) & 15).view(torch.uint8).chunk(2, -1)
    torch.cat((scales.flatten(1).view(torch.uint8), (low | high << 4).flatten(1)), 1, out=blocks)


def eager_decode(part: Tensor, codec: str) -> Tensor:
    if codec != "int4":
        return part.view(torch.float32 if codec == "f32" else torch.bfloat16).float()
    groups = BLOCK // GROUP
    scales, packed = part.view(-1, 2 * groups + BLOCK // 2).tensor_split([2 * groups], 1)
    pairs = packed.view(torch.int8).view(-1, groups, GROUP // 2)
    codes = torch.cat((pairs << 4 >> 4, pairs >> 4), -1)
    return (codes * scales.view(torch.bfloat16).float().unsqueeze(-1)).flatten()


class Fragment:
    """Equal tensors on the device, and what the learners have sent for them."""

    def __init__(self, elements: int, codec: str) -> None:
        each, (number, width) = elements // TENSORS, CODECS[codec]
        self.codec, self.codecs, self.numels = codec, [number] * TENSORS, [each] * TENSORS
        self.offsets = [int(each * width) * index for index in range(TENSORS)]
        with torch.device(device_type()):
            self.params, self.anchors = ([torch.randn(each) for _ in range(TENSORS)] for _ in range(2))
            self.dense, self.weights = torch.randn(elements), torch.arange(1.0, MEMBERS + 1, dtype=torch.float64)
            self.payloads = [torch.zeros(int(elements * width), dtype=torch.uint8) for _ in range(MEMBERS)]
        for payload in self.payloads:
            OPS.fragment_encode(torch.randn_like(self.dense), payload, self.offsets, self.numels, self.codecs)

    def results(self) -> tuple[Tensor, Tensor]:
        """Returns all that an operator writes."""
        return eager_decode(self.payloads[0], self.codec), self.dense

    def difference(self) -> None:
        OPS.fragment_diff(self.params, self.anchors, self.payloads[0], self.offsets, self.codecs)

    def eager_difference(self) -> None:
        for anchor, param, part in zip(self.anchors, self.params, self.payloads[0].chunk(TENSORS), strict=True):
            if self.codec == "int4":
                eager_encode(anchor - param, part, self.codec)
            else:
                torch.sub(anchor, param, out=part.view(torch.bfloat16))

    def encode(self) -> None:
        OPS.fragment_encode(self.dense, self.payloads[0], self.offsets, self.numels, self.codecs)

    def eager_encode(self) -> None:
        eager_encode(self.dense, self.payloads[0], self.codec)

    def decode(self) -> None:
        OPS.fragment_decode(self.payloads[0], self.dense, self.offsets, self.numels, self.codecs)

    def eager_decode(self) -> None:
        self.dense = eager_decode(self.payloads[0], self.codec)

    def rda(self) -> None:
        OPS.rda_merge(self.payloads, self.weights, self.dense, self.offsets, self.numels, self.codecs, [True] * TENSORS)

    def eager_rda(self) -> None:
        shares = (self.weights / self.weights.sum()).float()
        for index, total in enumerate(self.dense.chunk(TENSORS)):
            values = [eager_decode(payload.chunk(TENSORS)[index], self.codec) for payload in self.payloads]
            norms = torch.stack(torch._foreach_norm(values))
            total.zero_()
            for value, factor in zip(values, shares / norms, strict=True):
                total.addcmul_(value, factor)
            total.mul_((norms * shares).sum() / total.norm())


Operation = Callable[[Fragment], None]


def compare(given: Fragment, operator: Operation, eager: Operation) -> Result:
    """Times both on copies of the fragment, after it has checked that they compute the same."""
    ours, theirs = copy.deepcopy(given), copy.deepcopy(given)
    operator(ours)
    eager(theirs)
    tolerance = INT4_TOLERANCE if given.codec == "int4" else TOLERANCE
    for found, wanted in zip(ours.results(), theirs.results(), strict=True):
        if not (found - wanted).norm() <= tolerance * wanted.norm():
            raise RuntimeError(f"{operator.__name__} in {given.codec} and eager torch have different results")
    return {"seconds": seconds_of(partial(operator, ours)), "eager_s": seconds_of(partial(eager, theirs))}


def cases() -> Iterator[tuple[str, str, float, Operation, Operation]]:
    """Yields a name, a codec, the bytes that are moved for an element, the operator and its twin in eager torch."""
    for codec in ("bf16", "int4"):
        width = CODECS[codec][1]
        yield f"difference to {codec}", codec, 8 + width, Fragment.difference, Fragment.eager_difference
        yield f"encoding to {codec}", codec, 4 + width, Fragment.encode, Fragment.eager_encode
        yield f"decoding of {codec}", codec, 4 + width, Fragment.decode, Fragment.eager_decode
    for codec in ("f32", "bf16"):
        yield f"RDA of {codec}", codec, 2 * MEMBERS * CODECS[codec][1] + 12, Fragment.rda, Fragment.eager_rda


def time_all(elements: int) -> Result:
    source = torch.randn(4 * elements, device=device_type())
    copy_rate = 2 * source.nbytes / seconds_of(partial(torch.empty_like(source).copy_, source))
    rows = {
        name: {"bytes": moved * elements} | compare(Fragment(elements, codec), operator, eager)
        for name, codec, moved, operator, eager in cases()
    }
    return {"copy_bytes_per_s": copy_rate, "elements": elements, "operators": rows}


def measure(bench: Bench) -> None:
    bench.once("kernels", partial(time_all, bench.sizes.kernel_elements))
