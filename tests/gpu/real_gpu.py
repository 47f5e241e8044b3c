"""Gives a real GPU a memory limit and counters, so that the scenarios of the emulated GPU also run on it."""

import multiprocessing.util
import threading
import time
from typing import Any

import torch

from tests.gpu.emulated.meter import Meter

_POLL_S = 0.02


def limit_memory(device: torch.device, limit_bytes: int) -> None:
    """Let this process use only so much memory, and let the GPU report no more as free."""
    module: Any = torch.get_device_module(device)
    set_fraction = module.set_per_process_memory_fraction
    total_bytes = module.get_device_properties(device).total_memory
    set_fraction(min(1.0, limit_bytes / total_bytes), device)

    def set_smaller_fraction(fraction: float, device: Any = None) -> None:
        set_fraction(min(fraction, limit_bytes / total_bytes), device)

    def memory_info(device: Any = None) -> tuple[int, int]:
        return max(0, limit_bytes - module.memory_reserved(device)), limit_bytes

    module.set_per_process_memory_fraction = set_smaller_fraction
    for owner, name in ((module, "mem_get_info"), (torch.accelerator, "get_memory_info")):
        setattr(owner, name, memory_info)


def watch(device: torch.device, meter: Meter) -> None:
    """Keep the meter's figures about memory up to date. Torch does not count launches, so allocations count instead."""

    def update() -> None:
        if statistics := torch.accelerator.memory_stats(device):  # empty until the GPU is used
            meter.num_launches = statistics["allocation.all.allocated"]
            meter.allocated_bytes = statistics["allocated_bytes.all.current"]
            meter.reserved_bytes = statistics["reserved_bytes.all.current"]
            meter.peak_bytes = statistics["allocated_bytes.all.peak"]

    def poll() -> None:
        while True:
            update()
            time.sleep(_POLL_S)

    threading.Thread(target=poll, daemon=True).start()
    multiprocessing.util.Finalize(None, update, exitpriority=0)  # forks do not run the functions of `atexit`
