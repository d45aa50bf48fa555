"""Notices a step at which the weights jump back, as they do when a checkpoint is copied into the parameters."""

from __future__ import annotations

import torch
from torch import Tensor

from diloco._model.values.samples import Sample

_JUMP = 8  # times the length of the steps next to it
_BATCH = 320  # steps that are evaluated together, at most
_KEPT = 32  # earlier values


class JumpWatch:
    def __init__(self) -> None:
        self._steps: list[tuple[Sample, Sample]] = []
        self._earlier: list[Tensor] = []
        self._length = 0.0  # of the last step that was evaluated

    def stepped(self, before: Sample, after: Sample, *, now: bool = False) -> bool:
        """Returns whether one of the last steps went back.

        It looks `now`, or else rarely, and never waits for a device.
        """
        if before.layout != after.layout or (self._steps and self._steps[0][0].layout != after.layout):
            self._steps, self._earlier = [], []
            return False
        self._steps.append((before, after))
        return len(self._steps) > (3 if now else _BATCH) and self.evaluate(leave=2)

    def evaluate(self, leave: int = 0) -> bool:
        steps = self._steps[: len(self._steps) - leave]
        if not steps:
            return False
        count = len(steps) - (leave > 0)  # the last of them is needed as a neighbour
        starts, ends = (torch.stack([step[side].flat() for step in steps]) for side in (0, 1))
        lengths = [self._length, *(ends - starts).norm(dim=1).tolist(), 0.0]
        earlier = [values for values in self._earlier if values.shape == starts[0].shape]
        back = any(
            _is_nearer(ends[at], [*earlier, *starts[:at]], lengths[at + 1] / 2)  # A mask or a clamp leads elsewhere.
            for at in range(count)
            if 0 < _JUMP * max(lengths[at], lengths[at + 2]) < lengths[at + 1]
        )
        self._earlier = [*(earlier[::2] if len(earlier) >= _KEPT else earlier), starts[0].clone()]
        self._steps, self._length = self._steps[count:], lengths[count]
        return back


def _is_nearer(values: Tensor, earlier: list[Tensor], length: float) -> bool:
    """Returns whether the values are nearer than `length` to earlier ones.

    A jump at the first step has nothing to be compared with, and counts.
    """
    return not earlier or any(float(torch.dist(values, one)) < length for one in earlier)
