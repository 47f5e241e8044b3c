"""How much memory a cluster needs. It assumes that all ranks have as much free memory as rank 0."""

import math
from dataclasses import dataclass, replace

from model.architectures.language_model import ModelPart
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_optimizations import CHEAPEST_FIRST, NO_OPTIMIZATIONS, MemoryOptimizations
from model.training.optimizer import state_bytes
from protocol.run.step_rule import largest_batch_size

_GATHERED_LAYERS = 2
"""FSDP2 gathers the next layer while it computes one."""


@dataclass(frozen=True)
class ClusterEstimate(MemoryEstimate):
    """The memory of one GPU, or of rank 0's machine if CPUs train.

    Args:
        num_local_ranks: the number of ranks on the machine of rank 0.
        is_sharded: see `Recipe`.
    """

    num_ranks: int = 1
    num_local_ranks: int = 1
    is_sharded: bool = True

    @property
    def program_bytes(self) -> int:
        return super().program_bytes + (self.num_local_ranks - 1) * self._node_bytes

    def needed_bytes(
        self, optimizations: MemoryOptimizations = NO_OPTIMIZATIONS, *, micro_batch_size: int = 1
    ) -> float:
        model = self._model
        formulas = replace(self.formulas(optimizations), is_sharded=self.is_sharded)
        state = state_bytes(model, self.manifest.inner.optimizer, bits=optimizations.state_bits)
        # `ClusterBackend` dequantizes a 4-bit base.
        frozen = formulas.frozen_bytes(model.parameters(), nf4_bytes=self.precision.dtype.itemsize)
        per_rank = (4 + 4) * self.manifest.num_trained + state + frozen
        if self.is_sharded:
            per_rank = per_rank / self.num_ranks + self._gathered_bytes(model)
        per_rank += formulas.step_bytes(micro_batch_size)
        if self.has_vram:
            return per_rank
        return self.num_local_ranks * per_rank + self.host_bytes()

    def host_bytes(self) -> float:
        """The RAM of rank 0. It has a copy of the weights. It holds the whole optimizer state while it saves a
        checkpoint."""
        state = state_bytes(self._model, self.manifest.inner.optimizer)
        return super().host_bytes() + 4 * self.manifest.num_trained + state

    def min_bytes(self) -> float:
        return MemoryEstimate.min_bytes(replace(self, is_sharded=True))

    def min_host_bytes(self) -> float:
        return self.host_bytes()

    def needs_offloading(self) -> bool:
        return False

    def possible_optimizations(self) -> list[MemoryOptimizations]:
        return [*CHEAPEST_FIRST]

    def possible_micro_batch_sizes(self) -> range:
        return range(1, math.ceil(largest_batch_size(self.manifest) / self.num_ranks) + 1)

    def _gathered_bytes(self, model: ModelPart) -> float:
        """The layers in use need their weights, their gradient, and the buffer in which the ranks sum that."""
        num_all = sum(parameter.numel() for parameter in model.parameters())
        num_in_layer = sum(parameter.numel() for parameter in model.layers[-1].parameters())
        num_gathered = min(num_all, num_all - (len(model.layers) - _GATHERED_LAYERS) * num_in_layer)
        return (2 * self.precision.dtype.itemsize + 4) * num_gathered
