"""Moves a tensor between one rank, which has all of it, and all ranks, which have some rows each.

The rows are divided as FSDP2 does it: each rank gets ⌈rows / ranks⌉, so the last ranks may get fewer or none.
All ranks must call these functions together.
"""

import math

from torch import Tensor
from torch import distributed as dist


def gather_rows(own: Tensor, num_rows: int, *, target: int, group: dist.ProcessGroup) -> Tensor | None:
    """The whole tensor [num_rows, …] on the rank `target`, on the device of `own`; None on the other ranks."""
    padded = own.new_zeros(math.ceil(num_rows / group.size()), *own.shape[1:])
    padded[: len(own)] = own
    whole = own.new_empty(group.size(), *padded.shape) if group.rank() == target else None
    dist.gather(padded, None if whole is None else [*whole], dst=target, group=group)
    return None if whole is None else whole.flatten(0, 1)[:num_rows]


def scatter_rows(own: Tensor, num_rows: int, *, whole: Tensor | None, source: int, group: dist.ProcessGroup) -> None:
    """Overwrite `own` with this rank's rows of `whole` [num_rows, …], which only the rank `source` has, on any device."""
    padded = own.new_empty(math.ceil(num_rows / group.size()), *own.shape[1:])
    chunks = None
    if whole is not None:
        chunks = own.new_zeros(group.size(), *padded.shape)
        chunks.flatten(0, 1)[:num_rows] = whole
    dist.scatter(padded, None if chunks is None else [*chunks], src=source, group=group)
    own.copy_(padded[: len(own)])
