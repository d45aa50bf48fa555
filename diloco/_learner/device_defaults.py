"""The settings that a learner on an accelerator derives from its model and its host, unless they are given."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from diloco._base import config
from diloco._base.light import light

_RING_BYTES_PER_PARAMETER = 0.6  # two of 16 fragments in f32, beside the kernels' scratch
_MOST_THREADS = 8  # they are bound by memory


def device_defaults(tensors: Iterable[Tensor]) -> dict[str, str]:
    """Returns the default settings of a rank that holds these tensors."""
    numel = sum(tensor.numel() for tensor in tensors if not tensor.is_cpu)
    if numel == 0:
        return {}
    ring_bytes = max(int(config.setting_defaults()["device_buffer_bytes"]), int(_RING_BYTES_PER_PARAMETER * numel))
    # They work during a step, so the training thread and the data loader keep the other half.
    threads = min(max(_cores_of_rank() // 2, 1), _MOST_THREADS)
    return {"device_buffer_bytes": str(ring_bytes), "staging_threads": str(threads)}


def _cores_of_rank() -> int:
    if config.launched():  # the launcher has divided the cores, whereas torchrun gives every rank one thread
        return torch.get_num_threads()
    ranks = config.variable("LOCAL_WORLD_SIZE")
    return light.usable_cores() // max(int(ranks) if ranks.isdecimal() else torch.accelerator.device_count(), 1)
