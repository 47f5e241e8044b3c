"""Tensors that live in a file, for machines with too little RAM.

The operating system keeps as much of such a file in memory as it has room for, and writes all changes to the disk.
That page cache is shared by all processes, and is given to other programs when they need memory.
"""

import contextlib
import mmap
import os
import sys
import tempfile
import threading
import weakref
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from protocol.errors import UserError

_CHUNK_BYTES = 4 << 20
_read_only_maps = weakref.WeakKeyDictionary[mmap.mmap, int]()
"""The start address of each mapping of `map_file`."""
_maps_by_file = weakref.WeakValueDictionary[object, mmap.mmap]()
_maps_lock = threading.Lock()


def map_file(path: Path) -> memoryview:
    """The content of a file, which is read when it is used. Writing to it ends the process. Raises OSError.

    As long as it is in use, the unchanged file has the same address under each of its names.
    """
    with path.open("rb") as file, _maps_lock:
        status = os.fstat(file.fileno())
        if not status.st_size:  # it could not be mapped
            return memoryview(b"")
        stamp = status.st_dev, status.st_ino or path, status.st_size, status.st_mtime_ns
        if (mapping := _maps_by_file.get(stamp)) is None:
            mapping = _maps_by_file[stamp] = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
            _read_only_maps[mapping] = np.frombuffer(mapping, np.uint8).ctypes.data
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # a kernel without huge pages
            mapping.madvise(mmap.MADV_HUGEPAGE)  # Linux then reads megabytes at a time, with less CPU time
    return memoryview(mapping)


def read_pages(tensor: Tensor) -> None:
    """Wait until a contiguous tensor in a mapped file has been read from the disk. Other threads go on meanwhile."""
    tensor.view(-1).view(torch.uint8).numpy()[:: mmap.PAGESIZE].sum()


def release_pages(tensor: Tensor) -> None:
    """If a tensor is in a file of `map_file`, let the system reclaim its memory before any other. It stays usable."""
    start = tensor.data_ptr() if tensor.is_cpu else 0
    with _maps_lock:
        for mapping, address in _read_only_maps.items():
            if 0 <= (offset := start - address) < len(mapping):
                mapping.madvise(mmap.MADV_DONTNEED, offset - offset % mmap.PAGESIZE, tensor.nbytes)


def zeros_on_disk(num_values: int, dtype: torch.dtype, *, folder: Path, content: str = "averaging state") -> Tensor:
    """A vector of zeros in a nameless file in `folder`. The file goes with the tensor, also if the process is killed.

    Args:
        content: what the error calls the values.

    Raises:
        UserError: the disk is full or not writable.
    """
    num_bytes = num_values * dtype.itemsize
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            # If the file had holes, a full disk would later kill the process.
            for start in range(0, num_bytes, _CHUNK_BYTES):
                file.write(bytes(min(_CHUNK_BYTES, num_bytes - start)))
            file.flush()
            return torch.frombuffer(mmap.mmap(file.fileno(), num_bytes), dtype=dtype)
    except OSError as error:
        raise UserError(
            f"cannot keep {num_bytes / 1e9:.1f} GB of {content} in {folder}: {error.strerror}; free some disk space, or "
            "choose another --home"
        ) from None
