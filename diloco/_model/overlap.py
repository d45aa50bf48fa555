"""Refuses parameters that share some of their memory: every adoption would be applied to that memory twice."""

from __future__ import annotations

import math

import torch
from torch import Tensor


def refuse_overlap(tensors: list[tuple[str, Tensor]]) -> None:
    """Raises ValueError if two tensors have an element in common. Disjoint views of one buffer are accepted."""
    spans = sorted((str(t.device), *_span(t), at) for at, (_, t) in enumerate(tensors) if t.numel() > 0)
    reaching: list[tuple[str, int, int]] = []  # device, end and index of the tensors that may reach the next one
    for device, start, end, at in spans:
        reaching = [one for one in reaching if one[0] == device and one[1] > start]
        for _, _, other in reaching:
            if _share_memory(tensors[other][1], tensors[at][1]):
                first, second = (tensors[index][0] for index in sorted((other, at)))
                raise ValueError(
                    f"parameters '{first}' and '{second}' overlap in memory without being the same tensor, so the "
                    "shared elements would be synchronised twice. Expected separate or tied parameters: keep one "
                    "parameter and take the view of it in forward(), or clone() one of them"
                )
        reaching.append((device, end, at))


def _span(tensor: Tensor) -> tuple[int, int]:
    """Returns the address of the first byte, and of the one after the last."""
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.element_size()


def _share_memory(first: Tensor, second: Tensor) -> bool:
    """Returns whether two tensors have a byte in common.

    `second` starts inside the span of `first`. They may still interleave, like the column blocks of a matrix.
    """
    (start, first_end), (second_start, second_end) = _span(first), _span(second)
    unit = math.gcd(first.element_size(), second.element_size(), second_start - start)
    marks = torch.zeros((max(first_end, second_end) - start) // unit, dtype=torch.bool, device="cpu")

    def marks_of(tensor: Tensor) -> Tensor:
        width = tensor.element_size() // unit
        strides = [stride * width for stride in tensor.stride()]
        return marks.as_strided((*tensor.shape, width), (*strides, 1), (tensor.data_ptr() - start) // unit)

    marks_of(first).fill_(True)
    return bool(marks_of(second).any())
