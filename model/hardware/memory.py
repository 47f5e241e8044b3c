"""How much RAM this process can use. This module loads no torch.

This may be less than the machine has, because containers, services and `ulimit -v` limit a process.
A process that exceeds the memory limit of its cgroup is killed.
"""

import resource
from collections.abc import Iterator
from pathlib import Path

import psutil

from model.hardware.cgroups import control_groups

_GROUP_FILES = (
    ("memory.max", "memory.current", ""),
    ("memory.high", "memory.current", ""),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
)
"""For each limit: its file, the file with the current use, and the prefix of the file cache's entries in `memory.stat`.
The first two are of cgroup v2, the last is of v1."""


LOADED_LATER_BYTES = 205 << 20
"""Size of the program parts that torch loads only when training begins. Activation checkpointing loads its compiler."""


def memory_for_training() -> int:
    """The free memory without what the program itself still needs."""
    return max(0, free_memory_bytes() - LOADED_LATER_BYTES)


def free_memory_bytes(filesystem: Path = Path("/")) -> int:
    """The free memory of the machine, or less if a limit on this process leaves less.

    Args:
        filesystem: the folder that contains `proc` and `sys`; tests use their own.
    """
    free: list[int] = [psutil.virtual_memory().available]
    address_space_bytes, _ = resource.getrlimit(resource.RLIMIT_AS)
    if address_space_bytes != resource.RLIM_INFINITY:
        free.append(address_space_bytes - psutil.Process().memory_info().vms)
    for group in control_groups(filesystem, "memory"):
        free += _left_in(group)
    return max(0, min(free))


def _left_in(group: Path) -> Iterator[int]:
    """The bytes that each limit of a group leaves. The file cache counts as free, because the kernel drops it when
    memory is needed."""
    for limit_file, use_file, prefix in _GROUP_FILES:
        try:
            limit = (group / limit_file).read_text().strip()
            used_bytes = int((group / use_file).read_text())
            statistics = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
        except OSError:  # a file of the other cgroup version, or the topmost group, which has no limit
            continue
        if limit != "max":
            cache_bytes = sum(int(statistics[f"{prefix}{kind}_file"]) for kind in ("active", "inactive"))
            yield int(limit) - used_bytes + cache_bytes
