"""`diloco bench transport`: what encryption costs a transfer over loopback."""

from __future__ import annotations

from functools import partial

from diloco._lab.bench.rows import Row, speed_row
from diloco._lab.bench.timing import in_turn, ratios
from diloco._lab.native import _C_lab

LANES = 3
MEMORY_COPIES = 2  # of the fragment


def measure(size: int, turns: int) -> Row:
    """Measures the transfer of so many bytes."""
    native = _C_lab.BenchWorkloads(1)
    native.add_curve(size, [1, LANES])
    if not native.bytes():
        text = "encrypted: this libzmq has no CURVE"
        return Row("transport_curve", text, 0.0, "GB/s", 0.0, "not encrypted", 0.0, 0.0, 0.0, ">=", 0.35)
    seconds = in_turn({name: partial(native.run, name) for name in native.bytes()}, turns)
    _, one, _ = ratios(seconds["plain"], seconds["curve 1"])
    ours, plain = (size, seconds[f"curve {LANES}"]), (size, seconds["plain"])
    beside = f"not encrypted, 1 lane (encrypted, 1 lane: {one:.2f})"
    return speed_row("transport_curve", f"CURVE, libzmq alone, {LANES} threads", ours, plain, beside, 0.35)
