"""Tells a plateau of the training from the short one that the merge of a fragment can cause."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from torch import Tensor

from diloco.integrations._shared.evaluations import SyncMark

_ENTRIES_PER_BATCH = 50


class Plateau:
    """Tracks for how long the metrics by which a loop stops early, such as its best loss, have not changed."""

    def __init__(
        self,
        variables: Callable[[], dict[str, Any]],
    ) -> None:
        self._variables = variables
        self._evaluated: SyncMark | None = None
        self._metrics: dict[str, tuple[float, SyncMark | None]] = {}  # each with the moment when it got its value
        self._unpaid = 0  # the entries that the last look has read, less those allowed since
        self.is_within_sync = False  # whether some fragments have been merged since then, but not all

    def before_evaluation(self, now: SyncMark) -> None:
        self._evaluated = now

    def after_batch(self) -> None:
        """Looks for an evaluation within an epoch. It does so less often if the script keeps long lists."""
        self._unpaid -= _ENTRIES_PER_BATCH
        if self._unpaid <= 0:
            self.after_evaluation()

    def after_evaluation(self) -> None:
        variables = self._variables()
        self._unpaid = sum(len(one) for one in variables.values() if isinstance(one, list | dict))
        metrics, now = dict(_metrics(variables)), self._evaluated
        still = {name: one for name, one in self._metrics.items() if one[0] == metrics.get(name)}
        self._metrics = {name: (value, now) for name, value in metrics.items()} | still
        merged = [since.part_merged_until(now) for _, since in still.values() if since and now]
        self.is_within_sync = 0 < max(merged, default=0) < 1


def _metrics(variables: dict[str, Any]) -> Iterator[tuple[str, float]]:
    """Yields the numbers, and for each list of numbers the extreme that is farther from its first entry."""
    for name, value in variables.items():
        if _is_number(value):
            yield name, float(value)
        elif isinstance(value, list) and value and all(map(_is_number, value)):
            yield name, float(max((abs(one - value[0]), one) for one in value)[1])


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1)
