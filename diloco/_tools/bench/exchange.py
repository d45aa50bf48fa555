"""`diloco bench exchange`: from the delta that is ready to the new weights, beside raw TCP that moves as many bytes,
and beside an all-reduce."""

from __future__ import annotations

import statistics
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from diloco._native import _C
from diloco._tools.bench.gloo import AllReduce
from diloco._tools.bench.rows import Row
from diloco._tools.bench.timing import Seconds, in_turn, ratios
from diloco._tools.report import cores

LEARNERS = 2


@dataclass(frozen=True)
class Options:
    """`mebibytes`: of each learner's fragment in f32."""

    mebibytes: int = 64
    turns: int = 15

    @property
    def elements(self) -> int:
        return self.mebibytes << 18

    def memory_bytes(self) -> int:
        return (LEARNERS * 10 + 10) * self.elements * 4


def measure(options: Options, say: Callable[[str], None]) -> list[Row]:
    """The rows of the table. `say` hears what is being measured."""
    all_reduce = AllReduce(options.elements, LEARNERS)
    rows: list[Row] = []
    for dtype in ("f32", "bf16"):
        say(f"exchange of {options.mebibytes} MiB of weights between {LEARNERS} learners, {dtype} on the wire")
        native = _C.WireRuns()
        native.add_exchange(options.elements, LEARNERS, dtype == "bf16", cores())
        runs = {name: partial(native.run, name) for name in native.names()}
        seconds = in_turn({**runs, "gloo": all_reduce.run}, options.turns)
        text = f"exchange, {LEARNERS} learners, {dtype} on the wire"
        if dtype == "f32":
            rows.append(_row("exchange_f32_raw", text, seconds, "star", "raw TCP, the same bytes", 1.2))
            rows.append(_row("exchange_f32_gloo", text, seconds, "gloo", "Gloo all-reduce, f32", 1.6))
        else:
            rows.append(_row("exchange_bf16_gloo", text, seconds, "gloo", "Gloo all-reduce, f32", 1.0))
        del native, runs  # its threads
    return rows


def _row(name: str, text: str, seconds: Seconds, yardstick: str, beside: str, goal: float) -> Row:
    ratio = ratios(seconds["exchange"], seconds[yardstick])
    ours, other = (1e3 * statistics.median(seconds[key]) for key in ("exchange", yardstick))
    return Row.beside(name, text, ours, "ms", other, beside, ratio, "<=", goal)
