"""The optimizations that trade speed or precision for memory."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryOptimizations:
    """The memory optimizations that are in use, from the cheapest to the most costly.

    Args:
        quantized_state: the optimizer's state has 8 bits. This costs hardly any speed or quality.
        checkpointing: activation checkpointing. A step takes a third longer.
        tiling: with checkpointing, a dense feed-forward layer is computed in tiles of tokens. The gradients change
            only by rounding.
        bf16_weights: weights and gradients are in bf16; only for runs without adapters. This changes the results a little.
        num_streamed_layers: the weights of this many layers are not kept on the device, but read in each pass
            (model/architectures/streaming.py). The results do not change.
    """

    quantized_state: bool = False
    checkpointing: bool = False
    tiling: bool = False
    bf16_weights: bool = False
    num_streamed_layers: int = 0

    @property
    def state_bits(self) -> int:
        """The bits per value of the optimizer's state."""
        return 8 if self.quantized_state else 32

    @property
    def offloading(self) -> bool:
        """Whether the streamed layers are trained (model/training/offloading.py). That needs bf16 weights."""
        return self.bf16_weights and self.num_streamed_layers > 0

    def names(self) -> list[str]:
        """The optimizations in use, for the owner."""
        ways = {
            "8-bit optimizer state": self.quantized_state,
            "activation checkpointing": self.checkpointing,
            "tiling": self.tiling,
            "bf16 weights": self.bf16_weights,
            "offloading to RAM" if self.offloading else "layer streaming": self.num_streamed_layers > 0,
        }
        return [name for name, is_used in ways.items() if is_used]


NO_OPTIMIZATIONS = MemoryOptimizations()
CHEAPEST_FIRST = tuple(
    MemoryOptimizations(quantized_state=quantized_state, checkpointing=checkpointing)
    for checkpointing in (False, True)
    for quantized_state in (False, True)
)
"""The combinations that work for every run, also on a cluster."""
