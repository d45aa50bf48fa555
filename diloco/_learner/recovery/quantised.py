"""Moments for a learner at another site, in about half a byte for each parameter instead of Adam's eight.

A first moment is left out, because a few steps renew it. A second moment only scales the steps, so its nearest power of
two is enough. Each block has its largest exponent, and four bits for each element's distance from that. A smaller
element is raised, which can only shorten a step.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from diloco._learner.recovery.pool import byte_count
from diloco._model.dist.parallelism import box_of
from diloco._model.dtensor import is_sharded, local
from diloco._model.parameters import Parameter, has_plain_storage
from diloco._model.state.serialise import Shard

_FIRST = ("exp_avg", "momentum_buffer")
_SECOND = ("exp_avg_sq", "max_exp_avg_sq", "square_avg")
AVERAGES = _FIRST + _SECOND
_FEWEST = 1024  # elements
_BLOCK = 64
_MARK = "#quantised"
QUANTISED = "quantised/"  # the prefix of a request for quantised moments


def chunk_budget(largest_fragment: int, *, far: bool) -> int:
    """Returns the most bytes of moments to ask for in one request.

    Each request costs a step and a round trip, so those to a donor at another site may be larger.
    """
    usual = 4 * largest_fragment
    return max(usual, min(32 * usual, 256 << 20)) if far else usual


def quantised_bytes(key: str, value: Any) -> int:
    """Returns how many bytes are left of a value after quantise()."""
    if not _may_quantise(key, value):
        return byte_count(value)
    blocks: int = math.ceil(value.numel() / _BLOCK)
    return blocks * (1 + _BLOCK // 2) if key.rpartition("/")[2] in _SECOND else 0


def quantise(key: str, value: Any) -> Any:
    if not _may_quantise(key, value):
        return value
    kind, own = key.rpartition("/")[2], local(value)
    quantised: Any = {_MARK: _exponents(own) if kind in _SECOND else None, "shape": list(own.shape), "dtype": own.dtype}
    return Shard(quantised, box_of(Parameter(key, value))[0], value.shape) if is_sharded(value) else quantised


def dequantise(tree: Any, most: int) -> Any:
    """Restores the quantised tensors in a tree. Raises ValueError for one with more than `most` elements."""
    if isinstance(tree, Shard):
        return replace(tree, values=dequantise(tree.values, most))
    if type(tree) is list:
        return [dequantise(one, most) for one in tree]
    if type(tree) is not dict:
        return tree
    if _MARK not in tree:
        return {key: dequantise(value, most) for key, value in tree.items()}
    if (count := math.prod(tree["shape"])) > most:
        raise ValueError(f"one of its moments has {count} elements, expected at most {most}")
    values = torch.zeros(count, device="cpu") if tree[_MARK] is None else _powers(*tree[_MARK])[:count]
    return values.to(tree["dtype"]).view(tree["shape"])


def _may_quantise(key: str, value: Any) -> bool:
    is_large = key.rpartition("/")[2] in AVERAGES and isinstance(value, Tensor) and value.numel() >= _FEWEST
    return is_large and value.dtype in (torch.float32, torch.bfloat16) and has_plain_storage(local(value))


def _exponents(values: Tensor) -> tuple[Tensor, Tensor]:
    """Encodes the values in blocks. What is not finite gets the exponent 255, so the recipient notices it."""
    bits = (values.reshape(-1).float() * math.sqrt(2)).view(torch.int32)
    exponents = bits.bitwise_right_shift_(23).to(torch.uint8)
    blocks = torch.nn.functional.pad(exponents, (0, -len(exponents) % _BLOCK)).view(-1, _BLOCK)
    largest = blocks.amax(dim=1, keepdim=True)
    low, high = (largest - blocks).clamp_(max=15).chunk(2, dim=1)
    return largest, low | high << 4


def _powers(largest: Tensor, distances: Tensor) -> Tensor:
    exponents = largest - torch.cat([distances & 15, distances >> 4], dim=1)
    return exponents.int().bitwise_left_shift_(23).view(torch.float32).view(-1)
