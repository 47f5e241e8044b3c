"""What torchrun tells each of its processes. This module loads no torch."""

import os
from typing import NamedTuple


class RankPlace(NamedTuple):
    """The place of a process in a cluster.

    Args:
        rank: the number of this process, from 0.
        gpu: the number of its GPU on its machine, if GPUs train.
        num_local_ranks: the number of processes on its machine.
        address: where the processes find each other, as `init_method` of torch.distributed.
    """

    rank: int
    num_ranks: int
    gpu: int
    num_local_ranks: int
    address: str


def torchrun_place() -> RankPlace | None:
    """The place of this process, if torchrun has started it together with others."""
    if "TORCHELASTIC_RUN_ID" not in os.environ or os.environ.get("WORLD_SIZE", "1") == "1":
        return None
    rank, num_ranks, gpu, num_local_ranks = (
        int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
    )
    return RankPlace(rank, num_ranks, gpu, num_local_ranks, "env://")
