"""Takes host memory for large copies quickly, and gives it back at once."""

from __future__ import annotations

import ctypes
import mmap
from collections.abc import Sequence
from itertools import accumulate

import torch
from torch import Tensor

from diloco._model.native import _C

_LIBC = ctypes.CDLL(None)
_HUGE_BYTES = 4 << 20  # From this size on a Buffer has huge pages, whose first touch is several times faster.
_ALIGNMENT = 64


def copy_to_host(tensor: Tensor) -> Tensor:
    if type(tensor) is not Tensor or tensor.nbytes < _HUGE_BYTES:
        return tensor.to("cpu", copy=True)
    return room_for([tensor])[0].copy_(tensor)


def room_for(tensors: Sequence[Tensor], dtype: torch.dtype | None = None) -> list[Tensor]:
    """Returns host tensors of the same shapes. They share one allocation, so that small ones get huge pages too."""
    sizes = [one.numel() * (dtype or one.dtype).itemsize for one in tensors]
    *starts, end = accumulate((size + -size % _ALIGNMENT for size in sizes), initial=0)
    if end >= _HUGE_BYTES and len(tensors) > 1:
        trim_heap()
    room = torch.frombuffer(_C.Buffer(end or _ALIGNMENT), dtype=torch.uint8)
    return [
        room[start : start + size].view(dtype or one.dtype).view(one.shape)
        for one, start, size in zip(tensors, starts, sizes, strict=True)
    ]


def discard(tensor: Tensor) -> None:
    """Gives the pages of a contiguous host tensor back to the system. Its values are lost."""
    skipped = -tensor.data_ptr() % mmap.PAGESIZE
    if (size := (tensor.nbytes - skipped) // mmap.PAGESIZE * mmap.PAGESIZE) > 0:
        _LIBC.madvise(ctypes.c_void_p(tensor.data_ptr() + skipped), ctypes.c_size_t(size), mmap.MADV_DONTNEED)


def trim_heap() -> None:
    """Gives freed memory back to the system. glibc would keep it, and yet take fresh pages for a large block."""
    if hasattr(_LIBC, "malloc_trim"):
        _LIBC.malloc_trim(ctypes.c_size_t(0))
