"""Notices when the parameters hold other values than the last step left in them, such as an average for evaluation."""

from __future__ import annotations

from collections import deque

import torch
from torch import Tensor

from diloco._model.parameters import Parameter
from diloco._model.values.samples import Sample, Sampler

_GAPS = 2  # A parameter that changes in so many observed gaps between steps is edited by the training loop.
_EVERY = 16  # After the first gaps, one in so many is observed.
EDITS_SHOW_WITHIN = _GAPS * _EVERY  # steps
_ROUNDING = 8  # times the machine epsilon: what a change and its inverse may leave behind


class SwapGuard:
    """Compares values, because version counters miss writes through `.data` and also count a swap that was undone.

    A loop that clips, masks, normalises or restores weights after its steps does so as part of training.
    """

    def __init__(self, parameters: list[Parameter], sampler: Sampler) -> None:
        self._parameters, self._sampler = parameters, sampler
        self.trained: Sample | None = None  # None while there is no step to compare with
        self._gaps: deque[tuple[Sample, Sample]] = deque(maxlen=_GAPS)  # after a step, and before the next
        self._wanted = _GAPS

    def hurry(self) -> None:
        """Has the next gaps observed."""
        self._wanted = _GAPS

    def wants_gap(self, steps: int) -> bool:
        return self._wanted > 0 or steps % _EVERY == 0

    def observe_gap(self) -> None:
        """Notes what the loop has made of the last step's values. Call it before a step. It waits for no device."""
        if self.trained is not None:
            self._gaps.append((self.trained, self._sample()))
            self._wanted -= 1

    def swapped(self, *, lossy: bool) -> list[str]:
        """Returns the names of the changed parameters. `lossy` allows for rounding in 16-bit parameters too."""
        changes = self._changes(self.trained, self._sample(), lossy) if self.trained else {}
        edited = self.edits().keys() if changes else ()
        return [self._parameters[at].name for at, pair in changes.items() if at not in edited and not _is_cut(*pair)]

    def pinned(self) -> set[int]:
        """Returns the indices of the parameters in which the loop keeps putting the same values back."""
        return {at for at, (earlier, later) in self.edits().items() if (earlier == later).any()}

    def edits(self) -> dict[int, tuple[Tensor, Tensor]]:
        """Returns the values that the loop has left in each parameter that it edited in both of the last gaps."""
        if len(self._gaps) < _GAPS:
            return {}
        earlier, later = (self._changes(*gap, lossy=False) for gap in self._gaps)
        both = [at for at in earlier.keys() & later.keys() if earlier[at][1].shape == later[at][1].shape]
        return {at: (earlier[at][1], later[at][1]) for at in both}

    def _sample(self) -> Sample:
        for parameter in self._parameters:
            parameter.follow()
        return self._sampler.take()

    def _changes(self, before: Sample, after: Sample, lossy: bool) -> dict[int, tuple[Tensor, Tensor]]:
        """Returns the old and the new values of each parameter that has changed, by its index."""
        if after.layout == before.layout and torch.equal(after.flat(), before.flat()):
            return {}
        now, changes = after.by_parameter(), {}
        for index, then in sorted(before.by_parameter().items()):
            if now[index].shape != then.shape:
                changes[index] = then, now[index]
            elif len(then):
                epsilon = torch.finfo(self._parameters[index].real.dtype if lossy else torch.float32).eps
                slack = _ROUNDING * epsilon * float(then.nan_to_num(0.0, 0.0, 0.0).abs().max())
                if not torch.allclose(now[index], then, rtol=0.0, atol=slack, equal_nan=True):
                    changes[index] = then, now[index]
        return changes


def _is_cut(then: Tensor, now: Tensor) -> bool:
    """Returns whether the change looks like a mask or a clamp, which gives some elements one of two values."""
    if now.shape != then.shape:
        return False
    changed = now != then
    return len(now[changed].unique()) <= 2 and (len(now) == 1 or not changed.all())  # type: ignore[no-untyped-call]
