"""Gives the free parts of the C library's heap back to the system."""

import ctypes
import sys


def trim_heap() -> None:
    """This also frees the gaps between the blocks that are in use. It does nothing without glibc."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)
