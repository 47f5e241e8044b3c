"""Huge pages for large vectors, which make operations on them faster."""

import ctypes
import functools
import mmap
from collections.abc import Callable

from torch import Tensor

_MIN_BYTES = 1 << 24
"""Smaller tensors use normal pages."""


def in_huge_pages(fresh: Tensor) -> Tensor:
    """Ask the operating system to use huge pages for a large new tensor, and return the tensor.

    Call this before the first write to the tensor. With normal pages, an operation on 400 MB spends a third of its time
    on looking up pages. Does nothing on systems without huge pages.
    """
    num_bytes = fresh.numel() * fresh.element_size()
    advise = _madvise()
    if num_bytes >= _MIN_BYTES and fresh.device.type == "cpu" and advise is not None:
        begin = -(-fresh.data_ptr() // mmap.PAGESIZE) * mmap.PAGESIZE
        end = (fresh.data_ptr() + num_bytes) // mmap.PAGESIZE * mmap.PAGESIZE
        advise(begin, end - begin, mmap.MADV_HUGEPAGE)
    return fresh


@functools.cache
def _madvise() -> Callable[[int, int, int], int] | None:
    """The system call `madvise`; None on systems without huge pages."""
    if not hasattr(mmap, "MADV_HUGEPAGE"):
        return None
    function = ctypes.CDLL(None).madvise
    function.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    function.restype = ctypes.c_int
    return function
