"""The feed-forward part of a decoder layer.

B sequences, T tokens, W width.
"""

from __future__ import annotations

from torch import Tensor, nn
from torch.nn import functional as F

from model.architectures.layers.linear import Linear
from protocol.run.manifest import ModelSpec


class FeedForward(nn.Module):
    """SwiGLU: down(silu(gate(x)) · up(x))."""

    def __init__(self, config: ModelSpec) -> None:
        super().__init__()
        self.gate_proj = Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.up_proj = Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.down_proj = Linear(config.intermediate_size, config.hidden_size, bias=False)

    def forward(self, hidden: Tensor) -> Tensor:
        """Transform `hidden` [B, T, W]."""
        rounded = self.gate_proj.round_input(hidden)
        out: Tensor = self.down_proj(F.silu(self.gate_proj(hidden, rounded)) * self.up_proj(hidden, rounded))
        return out
