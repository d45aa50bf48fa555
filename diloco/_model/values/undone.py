"""Notices an optimizer that writes its own copy of the weights over what a learner has adopted."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from diloco._model.native import _C
from diloco._model.values.samples import Sample

# A step has undone an adoption if its squared distance to the values before the adoption is at most this share of its
# squared distance to the adopted values. One step proves it for the whole model, several in a row for one parameter.
_AT_ONCE, _REPEATEDLY = 0.01, 0.25
_ELEMENTS = 16  # that the adoptions must have changed, so that chance is ruled out
_IN_A_ROW = 6
_LONGEST_WAIT = 256  # steps between two evaluations
_FAR = 0.1  # of the squared norm of the weights; no single step covers such a distance


class _Outcome(NamedTuple):
    """Says where one parameter is at the step after an adoption. All but `moved` are squared distances."""

    moved: float  # the number of sampled elements that the adoption changed
    to_old: float
    to_adopted: float
    # The same after taking off the previous step's update: an adoption that moves the weights back by one step is
    # followed by a step that returns to the old values, although it starts from the adopted ones.
    to_old_continued: float
    to_adopted_continued: float

    def undone(self, share: float) -> bool:
        return self.to_old < share * self.to_adopted and self.to_old_continued < self.to_adopted_continued


class UndoWatch:
    """Collects samples around each adoption and evaluates them in batches."""

    def __init__(self) -> None:
        self._adoption: tuple[Sample, Sample, Sample] | None = None
        self._collected: list[tuple[Sample, Sample, Sample, Sample]] = []
        self._wait = self._left = 1
        self.evaluated = False  # at the last step
        self._times: Counter[int] = Counter()
        self._elements: Counter[int] = Counter()

    def adopted(self, earlier: Sample, before: Sample, after: Sample) -> None:
        """Notes the samples around an adoption. `earlier` is one step before `before`."""
        self._adoption = earlier, before, after

    def forget(self) -> None:
        """Forgets the last adoption, because the weights have been replaced since."""
        self._adoption = None

    def hurry(self) -> None:
        """Has the next adoptions evaluated at once."""
        self._wait = self._left = 1

    def stepped(self, now: Sample) -> list[int]:
        """Notes a step, and returns the indices of the parameters whose adoptions are known to be undone."""
        self.evaluated = False
        if self._adoption is not None:
            self._collected.append((*self._adoption, now))
            self._adoption = None
        if not self._collected:
            return []
        self._left -= 1
        if self._left > 0:
            return []
        self.evaluated = True
        self._wait = self._left = min(2 * self._wait, _LONGEST_WAIT)
        return self.evaluate(leave_newest=self._collected[-1][-1] is now and now.parts.queued)

    def evaluate(self, *, leave_newest: bool = False) -> list[int]:
        """Returns the indices of the parameters whose collected adoptions were undone.

        With `leave_newest` it does not wait for the samples that a device is still taking.
        """
        count = len(self._collected) - leave_newest
        collected, self._collected = self._collected[:count], self._collected[count:]
        found: set[int] = set()
        for samples in collected:
            outcomes = _outcomes(*samples)
            found.update(_undone_at_once(outcomes))
            for index, outcome in outcomes.items():
                if outcome.undone(_REPEATEDLY):
                    self._times[index] += 1
                    self._elements[index] += int(outcome.moved)
                elif outcome.to_old > outcome.to_adopted:
                    self._times[index] = self._elements[index] = 0
                if self._times[index] >= _IN_A_ROW and self._elements[index] >= _ELEMENTS:
                    found.add(index)
        return sorted(found)


def join_undone(initial: Sample, joined: Sample, stepped: Sample) -> list[int]:
    """Returns the indices of the parameters that the first step took back to their initial values.

    To rule out training as the cause, the global weights must be trained ones, and far from the initial values.
    """
    undone = _undone_at_once(_outcomes(initial, initial, joined, stepped))
    old, new = (sample.by_parameter() if undone else {} for sample in (initial, joined))
    far = [i for i in undone if (new[i] - old[i]).square().sum() > _FAR * old[i].square().sum()]
    return undone if any(new[index].min() < new[index].max() for index in far) else []


def _undone_at_once(outcomes: dict[int, _Outcome]) -> list[int]:
    undone = {index: outcome.moved for index, outcome in outcomes.items() if outcome.undone(_AT_ONCE)}
    enough = sum(undone.values()) >= max(_ELEMENTS, sum(outcome.moved for outcome in outcomes.values()) / 2)
    return list(undone) if enough else []


def _outcomes(earlier: Sample, before: Sample, after: Sample, stepped: Sample) -> dict[int, _Outcome]:
    """Returns the outcome of each parameter that the adoption changed, by its index."""
    if not earlier.layout == before.layout == after.layout == stepped.layout:
        return {}
    distances = _C.adoption_distances(before.layout, earlier.flat(), before.flat(), after.flat(), stepped.flat())
    return {index: _Outcome(*sums) for index, sums in distances.items()}
