"""Digests of the tensors that learners must have alike without exchanging them. A digest is a sum over elements, so the
ranks of an island add up those of their shards, and a device computes it without copying the tensor to the host."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from diloco._checkpoint.export.masks import LONGEST_MASK_TEXT
from diloco._model.dist.parallelism import real_box_of
from diloco._model.dtensor import local
from diloco._model.parameters import Parameter, describe_tensor
from diloco._model.values.forms import pack_mask

_BITS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_CHUNK = 1 << 22  # elements, which are widened to 64 bits at once


def digests(
    frozen: list[Parameter],
    masks: list[Parameter],
    gather: Callable[[Any], list[Any]] = lambda own: [own],
    held: Sequence[Parameter] = (),
) -> dict[str, str]:
    """Returns the digests by name, as FixedTensors of csrc/diloco/fragment/layout.h has them.

    Masks, and those of the frozen tensors that are `held`, also get their packed values.
    With an island's `gather`, all its ranks call this together.
    """
    own = {one.name: (describe_tensor(one.tensor), str(real_box_of(one)), _sum_of(one)) for one in (*frozen, *masks)}
    packed: dict[object, str] = {}  # every layer has the same mask
    texts = {}
    for mask in masks:
        key = (own[mask.name], *mask.aliases)
        texts[mask.name] = packed[key] = packed.get(key) or pack_mask(local(mask.tensor).detach(), mask.aliases)
    texts = {name: text for name, text in texts.items() if len(text) <= LONGEST_MASK_TEXT}
    texts |= {one.name: pack_mask(one.tensor.detach(), one.aliases) for one in held}
    kinds: dict[str, str] = {}
    sums: dict[str, dict[str, int]] = {}
    for theirs, their_texts in reversed(gather((own, texts))):  # the first replica counts
        texts = texts | their_texts
        for name, (kind, box, part) in theirs.items():
            kinds[name], sums.setdefault(name, {})[box] = kind, part
    found = {}
    for name, kind in kinds.items():
        digest = hashlib.blake2b(f"{kind} {sum(sums[name].values()) % 2**64}".encode(), digest_size=8).hexdigest()
        found[name] = f"{digest} {texts[name]}" if name in texts else digest
    return found


def _sum_of(one: Parameter) -> int:
    """Sums each element's bits, times a factor for each of its indices."""
    values = one.real.detach()
    if values.numel() == 0:
        return 0
    offset = real_box_of(one)[0] or (0,)
    bits = values.view(_BITS[values.element_size()])
    bits = bits if bits.dim() else bits.unsqueeze(0)
    factors = [_factors(at, offset[at], size).to(bits.device) for at, size in enumerate(bits.shape)]
    rows, sums = max(1, _CHUNK // math.prod(bits.shape[1:])), []
    for first in range(0, len(bits), rows):
        part = bits[first : first + rows].to(torch.int64, copy=True)
        for factor in reversed([factors[0][first : first + rows], *factors[1:]]):
            part = part.mul_(factor).sum(-1)
        sums.append(part)
    return int(torch.stack(sums).sum())


def _factors(dimension: int, first: int, count: int) -> Tensor:
    mixed = torch.arange(first, first + count, device="cpu") + ((dimension + 1) << 48)
    for factor in (0x2545F4914F6CDD1D, 0x5851F42D4C957F2D):
        mixed = mixed * factor
        mixed ^= mixed >> 29
    return mixed | 1
