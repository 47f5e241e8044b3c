"""The devices on which this process can compute: GPUs or CPU cores."""

from __future__ import annotations

import contextlib
import math
from pathlib import Path

import torch

from node.machine.cgroups import control_groups


def best_device() -> str:
    """The GPUs of this machine, or else its CPU."""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    return "cpu" if accelerator is None else accelerator.type


def all_devices(name: str) -> list[torch.device]:
    """The devices that a name stands for: `cuda:1` for one GPU, `cuda` for all GPUs of the same model as the first,
    because a slower GPU would delay every step."""
    if name != "cuda":
        return [torch.device(name)]
    kinds = [torch.cuda.get_device_name(number) for number in range(torch.cuda.device_count())]
    return [torch.device("cuda", number) for number, kind in enumerate(kinds) if kind == kinds[0]]


def has_own_memory(device: torch.device | str) -> bool:
    """Whether the device has its own memory, as the GPUs of NVIDIA and AMD do."""
    return torch.device(device).type == "cuda"


def num_cores(filesystem: Path = Path("/")) -> int:
    """The number of cores with which torch can compute at the same time. Torch itself ignores the limits of containers,
    and its threads would then wait for each other most of the time."""
    cores = [float(torch.get_num_threads())]
    for group in control_groups(filesystem, "cpu"):
        for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):  # cgroup v2 and v1
            with contextlib.suppress(OSError):
                quota, period = " ".join((group / name).read_text() for name in names).split()
                cores += [int(quota) / int(period)] if quota.isdigit() else []  # else there is no limit
    return max(1, math.ceil(min(cores)))
