"""What describes a training script of the study."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn

from benchmarks.quality.script_data import Data

Net = Callable[[Data], nn.Module]
Loss = Callable[[nn.Module, Tensor], Tensor]
Optimizer = Callable[..., torch.optim.Optimizer]  # It takes the parameters and `lr`.
ADAMW: Optimizer = partial(torch.optim.AdamW, weight_decay=0.01, fused=True)
ADAM: Optimizer = partial(torch.optim.AdamW, weight_decay=0.0, fused=True)
SGD: Optimizer = partial(torch.optim.SGD, momentum=0.9, weight_decay=5e-4, fused=True)


@dataclass(frozen=True)
class Script:
    """A training script. The defaults are those of the short scripts.

    Unless it `is_plain`, it clips its gradients, and its learning rate decays linearly to zero.
    """

    description: str
    data: Callable[[], Data]
    net: Net
    loss: Loss
    lr: float
    batch: int = 4
    steps: int = 60
    held_out_rows: int = 256  # These are the first rows of the data.
    warm_up: float = 0.0  # as a share of the steps
    optimizer: Optimizer = ADAM
    muon: bool = False  # Muon trains the matrices other than the embedding and the head, at the same rate.
    is_plain: bool = False  # It does not clip, and divides its learning rate by ten after two thirds of the steps.
