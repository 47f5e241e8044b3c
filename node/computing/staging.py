"""Moves weights between a GPU and pinned RAM, without making the compute thread wait.

    compute thread       queue a copy ──► steps, steps, … ──────────────────► queue the addition
    background thread                └──► wait for it ──► average or save ──┘

The copies are in the GPU's own queue, so each lies between two steps. torch reuses pinned memory once its copy has ended.
A driver may pin far less than the free RAM, as under WSL. Then the copies use ordinary RAM, and the compute thread waits.
"""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from kernels.stochastic_rounding import write_rounded
from model.hardware.devices import has_own_memory, record_event
from model.hardware.memory import free_memory_bytes
from model.training.memory_formulas import staged_chunk_values
from protocol.errors import is_out_of_memory

RAM_FACTOR = 4
"""Staging needs this many times its size in free RAM. torch rounds pinned memory up to a power of two, and half of the
free RAM stays with the owner."""


def can_stage(device: torch.device, num_bytes: int) -> bool:
    """Whether a copy of this size fits into RAM, and pays. A CPU would only take the time from its own steps."""
    return has_own_memory(device) and RAM_FACTOR * num_bytes <= free_memory_bytes()


class StagedCopy:
    """Copies in RAM, with the values that tensors have between two steps. Make it on the compute thread."""

    def __init__(self, tensors: Mapping[str, Tensor], device: torch.device) -> None:
        self._copies = {name: _queue_copy(tensor.detach()) for name, tensor in tensors.items()}
        self._arrival = record_event(device)

    def take(self) -> dict[str, Tensor]:
        """Wait for the copies, and hand them over. Call this once, on another thread."""
        self._arrival.synchronize()
        copies, self._copies = self._copies, {}
        return copies


def _queue_copy(tensor: Tensor) -> Tensor:
    if tensor.is_cpu:
        return tensor.clone()
    return _pinned_if_possible(lambda: tensor.to("cpu", non_blocking=True), otherwise=tensor.cpu)


def pinned(values: Tensor) -> Tensor:
    """A copy of a tensor in pinned RAM; the tensor itself if the driver pins no more."""
    return _pinned_if_possible(values.pin_memory, otherwise=lambda: values)


def _pinned_if_possible(pin: Callable[[], Tensor], *, otherwise: Callable[[], Tensor]) -> Tensor:
    try:
        return pin()
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
    return otherwise()


def queue_addition(theta: Tensor, difference: Tensor) -> None:
    """θ ← θ + `difference`, which is fp32 and `pinned`. Call this on the compute thread."""
    size = staged_chunk_values(len(theta))
    for weights, change in zip(torch.split(theta, size), torch.split(difference, size), strict=True):
        write_rounded(weights, change.to(theta.device, non_blocking=True).add_(weights))


def release_pinned_memory() -> None:
    """Give the RAM of deleted copies back to the system."""
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.accelerator.empty_host_cache()
