"""What a round costs the syncer, in seconds of CPU: a formula with three constants, each measured alone.

    cost = wire bytes / transport throughput + merge bytes / memory bandwidth + messages * cost of a message

Wire bytes are those of contributions and weights, merge bytes what screen, merge and outer step must read and write.
Nothing in it grows faster than the number of learners; where the measurement does, something else is at work."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from diloco._lab.bench.fleet_cell import Cell, Stretch, measure
from diloco._lab.bench.timing import in_turn
from diloco._lab.native import _C_lab


@dataclass(frozen=True)
class Cost:
    """Models the syncer's CPU time.

    `transport` is in wire bytes per CPU second, apart from the cost of messages. `memory` is in bytes per second of one
    thread.
    """

    transport: float
    memory: float
    message_s: float

    def seconds(self, wire_bytes: float, merge_bytes: float, messages: float) -> float:
        return wire_bytes / self.transport + merge_bytes / self.memory + messages * self.message_s

    def of(self, cell: Cell, stretch: Stretch) -> float:
        """Predicts the CPU seconds of everything in the stretch."""
        return self.seconds(stretch.wire_bytes, merge_bytes(cell, stretch), stretch.frames)

    def text(self) -> str:
        return (
            f"{self.transport / 1e9:.2f} GB of wire bytes and {self.memory / 1e9:.1f} GB of memory a CPU second, "
            f"{1e6 * self.message_s:.1f} us a message"
        )


def merge_bytes(cell: Cell, stretch: Stretch) -> float:
    """Counts the bytes of memory that the merges move.

    Each contribution is read by screen and by both passes of the merge; weights and outer state are read and written,
    the encoded weights are written, and read for their checksums.
    """
    contribution = cell.fragment_bytes / 2  # bf16
    states = 2 if cell.settings.get("outer_optimizer", "sgd") == "sgd" else 4
    return stretch.members * 3 * contribution + stretch.rounds * (states + 2) * cell.fragment_bytes


def calibrate(seconds: float, megabytes: int) -> Cost:
    """Measures the cost of messages with tiny fragments, of bytes with one of 32 MiB, and of memory by the triad."""
    native = _C_lab.BenchWorkloads(1)
    native.add_memory(megabytes)
    memory = native.bytes()["triad"] / min(in_turn({"triad": partial(native.run, "triad")}, 5)["triad"])
    small = Cell(learners=1, parameters=2048, fragments=2, step_s=0.0005, sync_every=4, seconds=seconds)
    few = measure(small)
    message_s = few.cpu_total_s / few.frames
    large = Cell(learners=1, parameters=8 << 20, fragments=1, step_s=0.002, sync_every=4, seconds=seconds)
    much = measure(large)
    rest = much.cpu_total_s - much.frames * message_s - merge_bytes(large, much) / memory
    return Cost(much.wire_bytes / max(rest, 1e-3 * much.cpu_total_s), memory, message_s)
