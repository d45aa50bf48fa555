"""The recorded heats and their times to the target, over the seeds."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from benchmarks.peers.race.curves import time_to_target
from benchmarks.peers.race.rules import SEED, SLOWDOWNS, Record

NAMES = {"ours": "diloco", "torchft": "torchft DiLoCo", "by_hand": "DiLoCo by hand", "ddp": "DDP"}
TITLES = {
    "equal": "Equal learners",
    "straggler": f"One straggler, {SLOWDOWNS['straggler']}x slower",
    "kill": "One learner killed",
    "decay": "Learning rate decay",
    "eight": "Learning rate decay, eight learners",
    "slow": "Eight learners, slowest links",
}
TARGETS = {"decay": "decayed_target", "eight": "target_of_eight", "slow": "target_of_eight"}  # or else "target"


def by_seed(results: Record) -> dict[int, Record]:
    """Each seed's targets and `heats`. Those of the search's seed stand at the top of the file."""
    return {SEED: results} | {int(seed): race for seed, race in results.get("other_seeds", {}).items()}


def target_of(race: Record, scenario: str) -> float:
    return race[TARGETS.get(scenario, "target")]


def heats(results: Record, scenario: str, contestant: str) -> dict[int, Record]:
    """The recorded heats by seed, each with its `target`."""
    return {
        seed: record | {"target": target_of(race, scenario)}
        for seed, race in by_seed(results).items()
        if (record := race["heats"].get(scenario, {}).get(contestant))
    }


def seconds(record: Record) -> float | None:
    return time_to_target([(time, loss) for time, loss, _ in record["curve"]], record["target"])


def steps(record: Record) -> float | None:
    return time_to_target([(step, loss) for _, loss, step in record["curve"]], record["target"])


def spread(values: Sequence[float | str], digits: int, unit: str = "") -> str:
    """The median and the range. A text stands for a heat that missed the target, and then all values are listed."""
    if len(values) < 2 or any(isinstance(value, str) for value in values):
        return ", ".join(value if isinstance(value, str) else f"{value:.{digits}f}{unit}" for value in values) or "-"
    return f"{statistics.median(values):.{digits}f}{unit} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def ratio(results: Record, scenario: str, rival: str) -> str:
    """The rival's time over ours, seed by seed. A heat of the rival that missed the target gives a lower bound."""

    def of_one_seed(theirs: Record, ours: float | None) -> float | str:
        if ours is None:
            return "-"
        reached = seconds(theirs)
        return f"more than {theirs['curve'][-1][0] / ours:.2f}x" if reached is None else reached / ours

    own, other = heats(results, scenario, "ours"), heats(results, scenario, rival)
    return spread([of_one_seed(other[seed], seconds(own[seed])) for seed in other if seed in own], 2, "x")
