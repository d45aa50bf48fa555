"""Tells buffers that a script has computed or typed from those that it has drawn at random.

All learners must have the same random ones, so those always come from the run.
"""

from __future__ import annotations

import torch
from torch import Tensor

from diloco._model.dtensor import is_sharded

_TYPED = 4  # elements at most
_SHORTEST_LINE, _LINES = 8, 256


def is_computed(tensor: Tensor) -> bool:
    """Returns whether it has a few short decimals, or smooth curves along a dimension, as frequencies do."""
    if is_sharded(tensor) or not tensor.numel() or not tensor.isfinite().all():
        return False
    values = tensor.detach().real
    if values.numel() <= _TYPED:
        typed = [float(f"{value:.3g}") for value in values.flatten().tolist()]
        return values.dtype in (torch.float32, torch.float64) and values.new_tensor(typed).equal(values.flatten())
    return any(_is_smooth(values.movedim(at, -1)) for at, size in enumerate(values.shape) if size >= _SHORTEST_LINE)


def _is_smooth(values: Tensor) -> bool:
    """Returns whether enough lines bend far less than they rise, on a linear or on a logarithmic scale."""
    lines = values.reshape(-1, values.shape[-1])
    lines = lines[:: len(lines) // _LINES | 1].cpu().double()
    bends = [one.diff(n=2).abs().sum(1) / one.diff().abs().sum(1) for one in (lines, lines.log())]
    return bool(((bends[0] < 0.2) | (bends[1] < 0.2)).double().mean() >= 0.2)
