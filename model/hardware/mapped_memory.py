"""Tensors that live in a file, for machines with too little main memory.

The operating system keeps as much of such a file in memory as it has room for, and writes all changes to the disk.
"""

import mmap
import tempfile
from pathlib import Path

import torch
from torch import Tensor

from protocol.errors import UserError

_CHUNK_BYTES = 4 << 20


def zeros_on_disk(num_values: int, dtype: torch.dtype, *, folder: Path) -> Tensor:
    """A vector of zeros in a nameless file in `folder`. The file goes with the tensor, also if the process is killed.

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
            f"main memory is short, and {num_bytes / 1e9:.1f} GB of averaging state cannot be kept in {folder} instead: "
            f"{error.strerror}; free some disk space or memory, or choose another --home"
        ) from None
