"""`diloco bench codec`: encoding of contributions beside what memory gives, and beside the time it saves on a link."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator
from functools import partial

from diloco._native import _C
from diloco._tools.bench.elements import Elements
from diloco._tools.bench.rows import Row
from diloco._tools.bench.timing import Seconds, in_turn, ratios

CODECS = ("bf16", "int8", "int4", "int2", "sign1", "e3m0", "topk")
BESIDE_TRIAD = ("int8", "int4")
LINK_BYTES_PER_S = 1e9 / 8


class Options(Elements):
    def memory_bytes(self) -> int:
        return super().memory_bytes() + self.elements * 20


def measure(options: Options, say: Callable[[str], None]) -> list[Row]:
    """The rows of the table, all with one thread, as many as a learner has for it. Takes options.memory_bytes()."""
    say(f"encoding and decoding of {options.millions:g} M elements by {len(CODECS)} codecs")
    native = _C.Workloads(1)
    native.add_memory(options.megabytes)
    native.add_codec(options.elements)
    names = ["triad", *(f"{what} {codec}" for codec in CODECS for what in ("encode", "decode"))]
    seconds = in_turn({name: partial(native.run, name) for name in names}, options.turns)
    return [*_beside_triad(seconds, native.bytes()), *_beside_link(seconds, native.bytes(), options.elements)]


def _beside_triad(seconds: Seconds, size: dict[str, int]) -> Iterator[Row]:
    """Bytes a second: anchor, local and residual read, residual and payload written."""
    for codec in BESIDE_TRIAD:
        what = f"encode {codec}"
        ratio = ratios(seconds["triad"], seconds[what], size[what] / size["triad"])
        speed, yardstick = (size[name] / statistics.median(seconds[name]) / 1e9 for name in (what, "triad"))
        text = f"difference to {codec} with error feedback"
        yield Row.beside(f"codec_{codec}_feedback", text, speed, "GB/s", yardstick, "triad", ratio, ">=", 0.4)


def _beside_link(seconds: Seconds, size: dict[str, int], elements: int) -> Iterator[Row]:
    """Encoding with feedback and decoding, beside the time that the bytes saved would take."""
    for codec in CODECS:
        payload = size[f"decode {codec}"] - 4 * elements
        saved_s = (4 * elements - payload) / LINK_BYTES_PER_S
        both = [sum(pair) for pair in zip(seconds[f"encode {codec}"], seconds[f"decode {codec}"], strict=True)]
        ratio = ratios(both, [saved_s] * len(both))
        text = f"{codec}, {8 * payload / elements:.3g} bits an element: encode and decode"
        value, beside = 1e3 * statistics.median(both), "saved at 1 Gbit/s beside f32"
        yield Row.beside(f"codec_{codec}_link", text, value, "ms", 1e3 * saved_s, beside, ratio, "<=", 1.0)
