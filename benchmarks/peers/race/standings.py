"""The contestants' times to the target, for the page and the plot."""

from __future__ import annotations

from benchmarks.peers.race.curves import time_to_target
from benchmarks.peers.race.rules import SLOWDOWNS, Record

NAMES = {"ours": "diloco", "torchft": "torchft DiLoCo", "ddp": "DDP"}


def title(scenario: str) -> str:
    slowdown = SLOWDOWNS[scenario]
    return "Equal learners" if slowdown == 1 else f"One straggler, {slowdown}x slower"


def seconds(record: Record, target: float) -> float | None:
    return time_to_target([(time, loss) for time, loss, _ in record["curve"]], target)


def steps(record: Record, target: float) -> float | None:
    return time_to_target([(step, loss) for _, loss, step in record["curve"]], target)


def ratio(results: Record, scenario: str, rival: str) -> str:
    """The rival's time over ours. If the rival's heat ended above the target, its duration gives a lower bound."""
    heats, target = results["heats"][scenario], results["target"]
    ours = seconds(heats["ours"], target) if "ours" in heats else None
    if ours is None or rival not in heats:
        return "-"
    theirs = seconds(heats[rival], target)
    return f"more than {heats[rival]['curve'][-1][0] / ours:.2f}x" if theirs is None else f"{theirs / ours:.2f}x"
