"""How much memory a cluster needs. It assumes that all ranks have as much free memory as rank 0."""

import math
from dataclasses import dataclass

from model.lora import FROZEN_WEIGHT_BYTES
from model.optim import state_bytes_per_parameter
from model.transformer import Stage
from node.machine.devices import has_own_memory
from node.training.initial_model import model_shapes
from node.training.memory_estimate import MemoryEstimate
from node.training.step_size import largest_step_sequences

_GATHERED_BYTES = {"fp32": 4 + 4 + 4, "bf16": 2 + 2 + 4}
"""Bytes per parameter of a layer in use: its weights, its gradient, and the buffer in which the ranks sum that."""
_GATHERED_LAYERS = 2
"""FSDP2 gathers the next layer while it computes one."""


@dataclass(frozen=True)
class ClusterEstimate(MemoryEstimate):
    """The memory of one GPU, or of rank 0's machine if CPUs train. `saves_memory` means only activation checkpointing.

    Args:
        num_local_ranks: the number of ranks on the machine of rank 0.
    """

    num_ranks: int = 1
    num_local_ranks: int = 1

    def needed_bytes(self, stage: int | None = None, *, micro_batch_size: int = 1, saves_memory: bool = False) -> float:
        model = model_shapes(self.manifest, None)
        num_all = sum(parameter.numel() for parameter in model.parameters())
        num_in_layer = sum(parameter.numel() for parameter in model.model.layers["0"].parameters())
        num_gathered = num_all - (len(model.model.layers) - _GATHERED_LAYERS) * num_in_layer
        sharded = self.manifest.num_trained * (4 + 4 + self._state_bytes(model)) + self._frozen_bytes(model)
        per_rank = sharded / self.num_ranks + _GATHERED_BYTES[self.precision] * min(num_gathered, num_all)
        per_rank += self._step_bytes(model, micro_batch_size, saves_memory=saves_memory)
        if has_own_memory(self.device):
            return per_rank
        return self.num_local_ranks * per_rank + self.bytes_beside_gpu(None)

    def bytes_beside_gpu(self, stage: int | None) -> float:
        """The main memory of rank 0. It holds the whole optimizer state while it saves a checkpoint, and all frozen
        weights while it loads the model."""
        model = model_shapes(self.manifest, None)
        state_bytes = self.manifest.num_trained * self._state_bytes(model)
        return super().bytes_beside_gpu(None) + state_bytes + self._frozen_bytes(model)

    def micro_batch_size(self, *, saves_memory: bool = False) -> int:
        most = math.ceil(largest_step_sequences(self.manifest) / self.num_ranks)
        return min(most, super().micro_batch_size(saves_memory=saves_memory))

    def _num_converted_layers(self, num_kept: int) -> int:
        return 0  # the weights are gathered in bf16

    def _state_bytes(self, model: Stage) -> float:
        return state_bytes_per_parameter(model, self.manifest.inner.optimizer)

    def _frozen_bytes(self, model: Stage) -> float:
        return FROZEN_WEIGHT_BYTES[16] * sum(each.numel() for each in model.parameters() if not each.requires_grad)
