"""Chooses the memory optimizations and the micro-batch size that fit into a machine's free memory."""

import bisect
import sys
from dataclasses import replace

from model.hardware.devices import is_cpu
from model.training.memory_estimate import BUSY_GPU_TOKENS, MEMORY_MARGIN, MemoryEstimate
from model.training.memory_formulas import (
    CPU_PEAK,
)
from model.training.memory_optimizations import NO_OPTIMIZATIONS, MemoryOptimizations

MICRO_BATCH_TOKENS = 1024
"""On a CPU, a micro-batch has about this many tokens per thread. More need more memory and are
slower, because they do not fit into the CPU's cache."""
GPU_MICRO_BATCH_TOKENS = 32_768
"""A GPU is not expected to be faster with more, so its memory is left to the owner."""


def all_optimizations(estimate: MemoryEstimate) -> MemoryOptimizations:
    """The combination that needs the least memory."""
    return min(estimate.possible_optimizations(), key=estimate.needed_bytes)


def cheapest_optimizations(estimate: MemoryEstimate) -> MemoryOptimizations:
    """The cheapest combination that fits, or else the one that needs the least memory.

    A smaller micro-batch is cheaper than all of them, except on a GPU that it would leave idle.
    """
    chosen = next(filter(estimate.fits, estimate.possible_optimizations()), None) or all_optimizations(estimate)
    # A CPU streams all layers or none, because the page cache keeps as many as fit.
    if is_cpu(estimate.device) or chosen.offloading:
        return chosen
    size = best_micro_batch_size(estimate, chosen)
    smaller = replace(chosen, quantized_state=True)
    if size * estimate.manifest.sequence_tokens < BUSY_GPU_TOKENS and best_micro_batch_size(estimate, smaller) > size:
        chosen = smaller
    return _with_resident_layers(estimate, chosen) if chosen.num_streamed_layers else chosen


def _with_resident_layers(estimate: MemoryEstimate, chosen: MemoryOptimizations) -> MemoryOptimizations:
    """Stream only the layers that do not fit beside a micro-batch that keeps the GPU busy. The head leaves the GPU with
    the last layer, and half of that micro-batch is given up to avoid this."""
    size = min(best_micro_batch_size(estimate, chosen), estimate.num_busy_sequences)
    choices = [replace(chosen, num_streamed_layers=number) for number in range(1, chosen.num_streamed_layers + 1)]
    if len(choices) > 1 and size / 2 <= (beside_head := best_micro_batch_size(estimate, choices[-2])) < size:
        size = beside_head
    first = bisect.bisect(choices, False, key=lambda choice: estimate.fits(choice, micro_batch_size=size))
    return choices[min(first, len(choices) - 1)]


def best_micro_batch_size(estimate: MemoryEstimate, optimizations: MemoryOptimizations = NO_OPTIMIZATIONS) -> int:
    """The largest useful size that fits, or else the smallest. In host memory, further sequences may use at most
    half of what the first one leaves free."""

    def needed(size: int) -> float:
        return MEMORY_MARGIN * estimate.needed_bytes(optimizations, micro_batch_size=size)

    inner = estimate.manifest.inner
    sizes = estimate.possible_micro_batch_sizes()
    max_size = min(sizes[-1], max(inner.step_sequences, GPU_MICRO_BATCH_TOKENS // inner.sequence_tokens))
    if is_cpu(estimate.device):
        max_size = min(max_size, max(1, MICRO_BATCH_TOKENS // inner.sequence_tokens) * estimate.num_threads)
    if offloaded := estimate.formulas(optimizations).host_input_bytes():
        used_bytes = estimate.min_host_bytes() if estimate.missing_host_bytes() else estimate.host_bytes()
        num_spare = int((estimate.free_bytes / MEMORY_MARGIN - used_bytes - estimate.ema_bytes()) / offloaded)
        # With offloading, `used_bytes` already includes the inputs of some sequences.
        max_size = min(max_size, num_spare + estimate.num_busy_sequences * optimizations.offloading)
    free_bytes = estimate.bytes_for_steps() if estimate.has_vram else (estimate.bytes_for_steps() + needed(1)) / 2
    return max(sizes[0], bisect.bisect(range(1, max_size + 1), free_bytes, key=needed))


def unconstrained_bytes(estimate: MemoryEstimate) -> int:
    """The memory that training takes on a GPU that has enough, with the margin."""
    size = best_micro_batch_size(replace(estimate, assumed_gpu_bytes=sys.maxsize))
    return int(MEMORY_MARGIN * estimate.needed_bytes(micro_batch_size=size))


def spare_tokens(estimate: MemoryEstimate, optimizations: MemoryOptimizations, *, micro_batch_size: int) -> int:
    """See `Recipe`. A GPU has none, because it gains more from a larger micro-batch, and would compile its layers twice."""
    if not (optimizations.checkpointing and is_cpu(estimate.device)):
        return 0
    formulas = estimate.formulas(optimizations)
    needed = estimate.needed_bytes(optimizations, micro_batch_size=micro_batch_size)
    needed += min(micro_batch_size, formulas.num_threads) * formulas.kept_weight_bytes()
    token_bytes = CPU_PEAK * formulas.saved_bytes()[1] / len(formulas.part.layers) / formulas.length
    return max(0, int((estimate.bytes_for_steps() / MEMORY_MARGIN - needed) / token_bytes))
