"""Notices an optimizer that writes its own copy of the weights over what a learner has adopted."""

from __future__ import annotations

from collections import Counter

import torch
from torch import Tensor

from diloco._samples import Sample

# A step has undone an adoption if its squared distance to the values before the adoption is at most this share of its
# squared distance to the adopted values. One step proves it for the whole model, several in a row for one parameter.
_AT_ONCE, _REPEATEDLY = 0.01, 0.25
_ELEMENTS = 16  # that the adoptions must have changed, so that chance is ruled out
_IN_A_ROW = 6
_LONGEST_WAIT = 256  # steps between two evaluations, each of which waits for the device


class UndoWatch:
    """Collects samples from before an adoption, after it, and after the next step, and evaluates them in batches."""

    def __init__(self) -> None:
        self._adoption: tuple[Sample, Sample] | None = None
        self._collected: list[tuple[Sample, Sample, Sample]] = []
        self._wait = self._left = 1
        self._times: Counter[int] = Counter()
        self._elements: Counter[int] = Counter()

    def adopted(self, before: Sample, after: Sample) -> None:
        self._adoption = before, after

    def forget(self) -> None:
        """The weights were replaced since the last adoption."""
        self._adoption = None

    def stepped(self, now: Sample) -> list[int]:
        """The indices of the parameters whose adoptions are known to be undone."""
        if self._adoption is not None:
            self._collected.append((*self._adoption, now))
            self._adoption = None
        if not self._collected:
            return []
        self._left -= 1
        if self._left > 0:
            return []
        self._wait = self._left = min(2 * self._wait, _LONGEST_WAIT)
        return self.evaluate()

    def evaluate(self) -> list[int]:
        collected, self._collected = self._collected, []
        found: set[int] = set()
        for samples in collected:
            rows = _distances(*samples)
            found.update(_undone_at_once(rows))
            for index, (moved, back, stayed) in rows.items():
                if back < _REPEATEDLY * stayed:
                    self._times[index] += 1
                    self._elements[index] += int(moved)
                elif back > stayed:
                    self._times[index] = self._elements[index] = 0
                if self._times[index] >= _IN_A_ROW and self._elements[index] >= _ELEMENTS:
                    found.add(index)
        return sorted(found)


def undone_at_once(before: Sample, after: Sample, stepped: Sample) -> list[int]:
    """The indices of the parameters for which this one step proves that it has undone the adoption."""
    return _undone_at_once(_distances(before, after, stepped))


def _undone_at_once(rows: dict[int, list[float]]) -> list[int]:
    undone = {index: moved for index, (moved, back, stayed) in rows.items() if back < _AT_ONCE * stayed}
    enough = sum(undone.values()) >= max(_ELEMENTS, sum(moved for moved, _, _ in rows.values()) / 2)
    return list(undone) if enough else []


def _distances(before: Sample, after: Sample, stepped: Sample) -> dict[int, list[float]]:
    """For each parameter that the adoption changed: how many of its sampled elements changed, and the squared distances
    of the step's result to the values before and after the adoption."""
    if not before.layout == after.layout == stepped.layout:
        return {}
    old, new, now = before.flat(), after.flat(), stepped.flat()
    terms = torch.stack([(old != new).float(), (now - old).square(), (now - new).square()], dim=1)
    rows = _sum_by_window(terms, [length for _, length in before.layout])
    changed = rows[:, 0].nonzero().flatten()
    return {before.layout[at][0]: row for at, row in zip(changed.tolist(), rows[changed].tolist(), strict=True)}


def _sum_by_window(terms: Tensor, lengths: list[int]) -> Tensor:
    return torch.segment_reduce(terms, "sum", lengths=torch.tensor(lengths, device="cpu"), initial=0.0)
