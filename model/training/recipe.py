"""The training settings that depend on this machine and not on the run."""

from dataclasses import dataclass

import torch

from model.architectures.layers.precision import FP32, Precision
from model.hardware.devices import has_bf16, is_cpu
from model.training.memory_optimizations import NO_OPTIMIZATIONS, MemoryOptimizations

_CPU = torch.device("cpu")


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """How this machine trains.

    Args:
        device: the torch device; in a cluster, that of rank 0.
        precision: of the matmuls, including those of Muon.
        micro_batch_size: sequences per micro-batch on one device; None for all of a step. It is halved whenever
            memory runs out.
        optimizations: the memory optimizations in use.
        spare_tokens: with activation checkpointing, memory is left for the activations of this many tokens, summed over
            the layers. So a micro-batch checkpoints only as many layers as its real tokens require.
        keeps_ema: see `TrainingState`.
        averages_on_disk: whether the averaging state is in a file, because there is too little RAM.
        noise: strength of the noise that protects the text (model/training/privacy.py); 0 for none. Noise needs the gradients of
            single sequences, so a cluster cannot add it.
        is_sharded: whether the ranks of a cluster share the model. Otherwise each has a whole copy.
        uses_triton: whether this process has the kernels of kernels/gpu on the device.
        replays: whether steps are replayed as graphs (kernels/graphs.py).
        compiles_layers: whether a wrapped model compiles its layers after the first steps (model/architectures/compiling.py).
    """

    device: torch.device = _CPU
    precision: Precision = FP32
    micro_batch_size: int | None = None
    optimizations: MemoryOptimizations = NO_OPTIMIZATIONS
    spare_tokens: int = 0
    keeps_ema: bool = False
    averages_on_disk: bool = False
    noise: float = 0.0
    is_sharded: bool = False
    uses_triton: bool = False
    replays: bool = False
    compiles_layers: bool = False

    @property
    def mode(self) -> str:
        """What a check of this recipe covers, for messages."""
        return ", ".join([str(self.precision), *["compiled"] * self.compiles_layers, *self.optimizations.names()])

    @property
    def prepares_int8(self) -> bool:
        """Whether frozen weights are quantized once. The exact ones then stay in their files. Streaming has no room for it."""
        return self.precision.int8 and not self.optimizations.num_streamed_layers

    def frozen_dtype(self, stored: torch.dtype) -> torch.dtype:
        """The dtype in which the device keeps frozen weights that were published in `stored`.

        A GPU that computes in fp16 would convert bf16 for each matmul. For a GPU without bf16, torch compiles no code
        that reads it.
        """
        if stored != torch.bfloat16 or is_cpu(self.device):
            return stored
        return torch.float16 if self.precision.dtype == torch.float16 or not has_bf16(self.device) else stored


PLAIN_RECIPE = Recipe()
