"""Makes the CPU treat denormal numbers as zero.

An x86 CPU computes many times more slowly with them. Other peers choose the weights and activations with which a node
computes. Refusing denormal values would not be enough, because products of small normal values are denormal too.

The mode belongs to a thread, and new threads inherit it. So a process sets it before it starts any, and that covers the threads
of asyncio, OpenMP and our kernels. `torch.set_flush_denormal` sets the same bits, but most commands must start without torch.
"""

import contextlib
import ctypes
import platform
import sys
import warnings
from collections.abc import Iterator

CAN_FLUSH = sys.platform == "linux" and platform.machine() == "x86_64"
_FLUSH_TO_ZERO = 0x8000
_DENORMALS_ARE_ZERO = 0x40


@contextlib.contextmanager
def flushing_denormals() -> Iterator[None]:
    """Set the mode for this thread inside the block, and for the threads that it starts there."""
    if not CAN_FLUSH:
        yield
        return
    warnings.filterwarnings("ignore", "The value of the smallest subnormal")  # numpy notices the mode
    libm = ctypes.CDLL("libm.so.6")
    environment = (ctypes.c_uint32 * 8)()  # C's fenv_t, which ends with the register MXCSR
    libm.fegetenv(environment)
    before = bytes(environment)
    environment[-1] |= _FLUSH_TO_ZERO | _DENORMALS_ARE_ZERO
    libm.fesetenv(environment)
    try:
        yield
    finally:
        libm.fesetenv(before)
