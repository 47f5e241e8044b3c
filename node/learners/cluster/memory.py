"""How much memory a cluster needs. It assumes that all ranks have as much free memory as rank 0."""

import math
from dataclasses import dataclass, replace

from model.architectures.language_model import ModelPart
from model.hardware.devices import has_own_memory
from model.training.batch_size import largest_batch_size
from model.training.initial_model import model_shapes
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_optimizations import CHEAPEST_FIRST, NO_OPTIMIZATIONS, MemoryOptimizations
from model.training.optimizer import state_bytes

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
        self, *, micro_batch_size: int = 1, optimizations: MemoryOptimizations = NO_OPTIMIZATIONS
    ) -> float:
        model = model_shapes(self.manifest, None)
        state = state_bytes(model, self.manifest.inner.optimizer, bits=optimizations.state_bits)
        per_rank = (4 + 4) * self.manifest.num_trained + state + self._frozen_bytes(model, model.parameters())
        if self.is_sharded:
            per_rank = per_rank / self.num_ranks + self._gathered_bytes(model)
        per_rank += self._step_bytes(model, micro_batch_size, optimizations)
        if has_own_memory(self.device):
            return per_rank
        return self.num_local_ranks * per_rank + self.host_bytes()

    def host_bytes(self) -> float:
        """The main memory of rank 0. It has a copy of the weights. It holds the whole optimizer state while it saves a
        checkpoint."""
        model = model_shapes(self.manifest, None)
        state = state_bytes(model, self.manifest.inner.optimizer)
        return super().host_bytes() + 4 * self.manifest.num_trained + state

    def min_bytes(self) -> float:
        return MemoryEstimate.min_bytes(replace(self, is_sharded=True))

    def min_host_bytes(self) -> float:
        return self.host_bytes()

    def possible_optimizations(self) -> list[MemoryOptimizations]:
        return [*CHEAPEST_FIRST]

    def micro_batch_size(self, optimizations: MemoryOptimizations = NO_OPTIMIZATIONS) -> int:
        most = math.ceil(largest_batch_size(self.manifest) / self.num_ranks)
        return min(most, super().micro_batch_size(optimizations))

    def _converts_weights(self, optimizations: MemoryOptimizations) -> bool:
        return not self.is_sharded and super()._converts_weights(optimizations)  # FSDP2 gathers them in the right dtype

    def _gathered_bytes(self, model: ModelPart) -> float:
        """The layers in use need their weights, their gradient, and the buffer in which the ranks sum that."""
        num_all = sum(parameter.numel() for parameter in model.parameters())
        num_in_layer = sum(parameter.numel() for parameter in model.layers[-1].parameters())
        num_gathered = min(num_all, num_all - (len(model.layers) - _GATHERED_LAYERS) * num_in_layer)
        return (2 * self.precision.dtype.itemsize + 4) * num_gathered

    @property
    def _quantized_weight_bytes(self) -> float:
        return self.precision.dtype.itemsize  # see `ClusterBackend`
