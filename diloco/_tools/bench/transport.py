"""`diloco bench transport`: what the transport gives over loopback, beside raw TCP; what encryption costs."""

from __future__ import annotations

import statistics
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from diloco._native import _C
from diloco._tools.bench.rows import Row
from diloco._tools.bench.timing import in_turn, ratios

LANES = 3  # of the encrypted row


@dataclass(frozen=True)
class Options:
    """`mebibytes`: of the fragment."""

    mebibytes: int = 64
    turns: int = 15

    @property
    def bytes(self) -> int:
        return self.mebibytes << 20

    def memory_bytes(self) -> int:
        return 6 * self.bytes


def measure(options: Options, say: Callable[[str], None]) -> list[Row]:
    """The rows of the table. `say` hears what is being measured."""
    return [_loopback(options, say), _curve(options, say)]


def _loopback(options: Options, say: Callable[[str], None]) -> Row:
    say(f"transport of {options.mebibytes} MiB, one learner")
    runs = _C.WireRuns()
    runs.add_transport(options.bytes)
    seconds = in_turn({name: partial(runs.run, name) for name in runs.names()}, options.turns)
    beside = _Beside(seconds["raw tcp"], "raw TCP into place")
    return _row(options, "transport_loopback", "transport over loopback", seconds["transport"], beside, 0.95)


def _curve(options: Options, say: Callable[[str], None]) -> Row:
    say(f"CURVE, {options.mebibytes} MiB")
    runs = _C.WireRuns()
    runs.add_curve(options.bytes, [1, LANES])
    if not runs.names():
        text = "encrypted: this libzmq has no CURVE"
        return Row("transport_curve", text, 0.0, "GB/s", 0.0, "not encrypted", 0.0, 0.0, 0.0, ">=", 0.35)
    seconds = in_turn({name: partial(runs.run, name) for name in runs.names()}, options.turns)
    _, one, _ = ratios(seconds["plain"], seconds["curve 1"])
    beside = _Beside(seconds["plain"], f"not encrypted, 1 lane (encrypted, 1 lane: {one:.2f})")
    return _row(
        options, "transport_curve", f"CURVE, libzmq alone, {LANES} threads", seconds[f"curve {LANES}"], beside, 0.35
    )


@dataclass(frozen=True)
class _Beside:
    seconds: list[float]
    text: str


def _row(options: Options, name: str, text: str, ours: list[float], beside: _Beside, goal: float) -> Row:
    value, yardstick = (options.bytes / statistics.median(each) / 1e9 for each in (ours, beside.seconds))
    return Row.beside(name, text, value, "GB/s", yardstick, beside.text, ratios(beside.seconds, ours), ">=", goal)
