"""Takes host memory for large copies quickly, and gives it back at once."""

from __future__ import annotations

import ctypes
import mmap

import torch
from torch import Tensor

from diloco._model.native import _C

_LIBC = ctypes.CDLL(None)
_HUGE_BYTES = 4 << 20  # From this size on a Buffer has huge pages, whose first touch is several times faster.


def copy_to_host(tensor: Tensor) -> Tensor:
    if type(tensor) is not Tensor or tensor.nbytes < _HUGE_BYTES:
        return tensor.to("cpu", copy=True)
    return torch.frombuffer(_C.Buffer(tensor.nbytes), dtype=tensor.dtype).view(tensor.shape).copy_(tensor)


def discard(tensor: Tensor) -> None:
    """Gives the pages of a contiguous host tensor back to the system. Its values are lost."""
    skipped = -tensor.data_ptr() % mmap.PAGESIZE
    if (size := (tensor.nbytes - skipped) // mmap.PAGESIZE * mmap.PAGESIZE) > 0:
        _LIBC.madvise(ctypes.c_void_p(tensor.data_ptr() + skipped), ctypes.c_size_t(size), mmap.MADV_DONTNEED)


def trim_heap() -> None:
    """Gives freed memory back to the system. glibc would keep it, and yet take fresh pages for a large block."""
    if hasattr(_LIBC, "malloc_trim"):
        _LIBC.malloc_trim(ctypes.c_size_t(0))
