"""Recognises parameters that a library has taken over, so that only its integration can synchronise them."""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor


def refuse_claimed(tensors: Iterable[Tensor]) -> None:
    if any(hasattr(tensor, "ds_id") or hasattr(tensor, "_hp_mapping") for tensor in tensors):
        raise ValueError(
            "DeepSpeed's ZeRO trains partitioned copies of this model's parameters; expected parameters that are "
            "trained in place. Give deepspeed.initialize() a plain optimizer, and then call "
            "diloco.integrations.deepspeed.join(engine) in place of DiLoCoOptimizer or Learner"
        )
