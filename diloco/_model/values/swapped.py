"""Notices when the parameters hold other values than the last step left in them, such as an average for evaluation."""

from __future__ import annotations

import torch

from diloco._model.parameters import Parameter
from diloco._model.values.samples import Sample, Sampler

_GAPS = 2  # between the first steps; a parameter that changes in each of them is edited by the training loop
_ROUNDING = 8  # times the machine epsilon: what a change and its inverse may leave behind


class SwapGuard:
    """Compares values, because version counters miss writes through `.data` and also count a swap that was undone."""

    def __init__(self, parameters: list[Parameter], sampler: Sampler) -> None:
        self._parameters, self._sampler = parameters, sampler
        self.trained: Sample | None = None  # None while there is no step to compare with
        self.gaps_left = _GAPS
        self._edited: set[int] = set()

    def observe_gap(self) -> None:
        """Notes which parameters the loop has edited since the last step.

        Call it before a step. A loop that clips or normalises weights after every step does so as part of training.
        """
        if self.trained is not None:
            changed = self._changed(lossy=False)
            self._edited = changed if self.gaps_left == _GAPS else self._edited & changed
            self.gaps_left -= 1

    def swapped(self, *, lossy: bool) -> list[str]:
        """Returns the names of the changed parameters. `lossy` allows for rounding in 16-bit parameters too."""
        changed = self._changed(lossy) - (set() if self.gaps_left else self._edited)
        return [self._parameters[index].name for index in sorted(changed)]

    def _changed(self, lossy: bool) -> set[int]:
        if self.trained is None:
            return set()
        for parameter in self._parameters:
            parameter.follow()
        sample = self._sampler.take()
        if sample.layout == self.trained.layout and torch.equal(sample.flat(), self.trained.flat()):
            return set()
        now, changed = sample.by_parameter(), set()
        for index, then in self.trained.by_parameter().items():
            if now[index].shape != then.shape:
                changed.add(index)
            elif len(then):
                epsilon = torch.finfo(self._parameters[index].real.dtype if lossy else torch.float32).eps
                slack = _ROUNDING * epsilon * float(then.nan_to_num(0.0, 0.0, 0.0).abs().max())
                if not torch.allclose(now[index], then, rtol=0.0, atol=slack, equal_nan=True):
                    changed.add(index)
        return changed
