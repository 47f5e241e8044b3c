"""What people are told about memory. Figures for RAM include the program, so that they are valid for `--memory`."""

import math

from model.hardware.wsl import ram_remedy
from model.training.memory_estimate import MEMORY_MARGIN, MemoryEstimate
from model.training.memory_policy import cheapest_optimizations
from protocol.errors import UserError
from protocol.run.manifest import Manifest


def announced_bytes(estimate: MemoryEstimate, needed_bytes: float) -> float:
    """The figure for a result of `estimate.needed_bytes`."""
    return MEMORY_MARGIN * needed_bytes + (0 if estimate.has_vram else estimate.program_bytes)


def min_bytes_on_any_cpu(manifest: Manifest) -> float:
    """The lowest `--memory` with which every CPU can train the full model."""
    return max(announced_bytes(estimate, estimate.min_bytes()) for estimate in MemoryEstimate.on_any_cpu(manifest))


def shortage(estimate: MemoryEstimate) -> UserError | None:
    """The error for the owner, if this machine cannot train."""
    manifest = estimate.manifest

    def error(kind: str, needed_bytes: float, free_bytes: int, remedy: str = "") -> UserError | None:
        if needed_bytes <= free_bytes:
            return None
        subject = f"a stage of {manifest.name}" if manifest.stages else manifest.name
        needed = math.ceil(100 * needed_bytes / 2**30) / 100  # so that --memory accepts it
        return UserError(
            f"training {subject} needs about {needed:.2f} GiB of {kind} and {free_bytes / 2**30:.2f} GiB are free; "
            f"close other programs, raise the memory limit, or {remedy or ram_remedy()}"
        )

    device_bytes = announced_bytes(estimate, estimate.min_bytes())
    free_host_bytes = estimate.program_bytes + estimate.free_bytes
    if not estimate.has_vram:
        return error("memory", device_bytes, free_host_bytes)
    host_bytes = estimate.min_host_bytes()
    if manifest.inner.lora_rank:
        host_bytes += estimate.formulas(cheapest_optimizations(estimate)).host_input_bytes()
    remedy = "use a machine with more memory"
    if estimate.needs_offloading() and MEMORY_MARGIN * estimate.offloading_device_bytes() <= estimate.free_on_device():
        offloading_bytes = estimate.program_bytes + MEMORY_MARGIN * estimate.offloading_host_bytes()
        remedy = f"provide {math.ceil(offloading_bytes / 2**30)} GiB of RAM for offloading"
    on_gpu = error("memory on the GPU", device_bytes, estimate.free_on_device(), remedy)
    return on_gpu or error("RAM", estimate.program_bytes + MEMORY_MARGIN * host_bytes, free_host_bytes)
