"""`diloco bench transport`: what the transport gives over loopback, beside raw TCP; what encryption costs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from diloco._lab.bench.rows import Row, speed_row
from diloco._lab.bench.timing import in_turn, ratios
from diloco._lab.native import _C_lab

LANES = 3  # of the encrypted row
MEMORY_COPIES = 6  # of the fragment


def measure(mebibytes: int, turns: int, say: Callable[[str], None]) -> list[Row]:
    """Measures the transfer of a fragment of this size. `say` hears what is being measured."""
    say(f"transport of {mebibytes} MiB, one learner")
    plain = _loopback(mebibytes << 20, turns)
    say(f"CURVE, {mebibytes} MiB")
    return [plain, _curve(mebibytes << 20, turns)]


def _loopback(size: int, turns: int) -> Row:
    runs = _C_lab.WireRuns()
    runs.add_transport(size)
    seconds = in_turn({name: partial(runs.run, name) for name in runs.names()}, turns)
    ours, raw = (size, seconds["transport"]), (size, seconds["raw tcp"])
    return speed_row("transport_loopback", "transport over loopback", ours, raw, "raw TCP into place", 0.95)


def _curve(size: int, turns: int) -> Row:
    runs = _C_lab.WireRuns()
    runs.add_curve(size, [1, LANES])
    if not runs.names():
        text = "encrypted: this libzmq has no CURVE"
        return Row("transport_curve", text, 0.0, "GB/s", 0.0, "not encrypted", 0.0, 0.0, 0.0, ">=", 0.35)
    seconds = in_turn({name: partial(runs.run, name) for name in runs.names()}, turns)
    _, one, _ = ratios(seconds["plain"], seconds["curve 1"])
    ours, plain = (size, seconds[f"curve {LANES}"]), (size, seconds["plain"])
    beside = f"not encrypted, 1 lane (encrypted, 1 lane: {one:.2f})"
    return speed_row("transport_curve", f"CURVE, libzmq alone, {LANES} threads", ours, plain, beside, 0.35)
