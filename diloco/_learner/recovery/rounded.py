"""Halves the copies that a large learner makes while it trains, by rounding its moments to bfloat16.

Only running averages are rounded, which forget that error as they forget a gradient. Master weights and any other state
stay exact.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import torch

from diloco._base import footprint
from diloco._base.config import launched
from diloco._base.launch import this_launch
from diloco._learner.parts.ranks import Ranks
from diloco._model.dtensor import local
from diloco._model.parameters import Parameter, has_plain_storage
from diloco._model.state.serialise import Rounded
from diloco._model.state.state import Moments

_AVERAGES = ("exp_avg", "momentum_buffer", "exp_avg_sq", "max_exp_avg_sq", "square_avg")


def should_economise(ranks: Ranks, parameters: Sequence[Parameter]) -> bool:
    """Returns whether this is a large launched learner whose copies need not be exact. All ranks call it together.

    Only a lockstep run can be repeated bit for bit, so its copies are exact at any size.
    """
    is_large = sum(one.tensor.numel() for one in parameters) >= footprint.LARGE
    return launched() and ranks.of_leader(lambda: is_large and not this_launch().lockstep)


def rounded_entries(moments: Moments) -> dict[str, Any]:
    """Returns the entries of a stored state: the `moments`, and the keys of those that are `rounded`."""
    keys = {name: [key for key in own if _may_round(key, own[key])] for name, own in moments.items()}
    marked = {name: own | {key: Rounded(own[key]) for key in keys[name]} for name, own in moments.items()}
    return {"moments": marked, "rounded": keys}


def widened(own: dict[str, Any], rounded: Collection[str]) -> dict[str, Any]:
    """Gives one parameter's moments their dtype back."""
    return own | {key: own[key].float() for key in rounded}


def _may_round(key: str, value: Any) -> bool:
    is_average = key.rpartition("/")[2] in _AVERAGES and isinstance(value, torch.Tensor)
    return is_average and value.dtype == torch.float32 and has_plain_storage(local(value))
