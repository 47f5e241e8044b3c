"""The feed-forward part of a decoder layer."""

import torch
from torch import Tensor, nn

from model.architectures.activation_memory import TILE_TOKENS
from model.architectures.layers.linear import Linear, project
from protocol.run.manifest import ModelSpec


class FeedForward(nn.Module):
    """SwiGLU: down(silu(gate(x)) · up(x))."""

    joined = "gate_proj", "up_proj"
    """See `joined_layers`."""

    def __init__(self, config: ModelSpec) -> None:
        super().__init__()
        self.gate_proj = Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.up_proj = Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.down_proj = Linear(config.intermediate_size, config.hidden_size, bias=False)

    def forward(self, rows: Tensor) -> Tensor:
        """Transform `rows` [tokens, width]. Without gradients, a GPU takes one tile of tokens at a time to save memory."""
        if len(rows) > TILE_TOKENS and not (torch.is_grad_enabled() or rows.is_cpu):
            return torch.cat([self.forward(tile) for tile in torch.split(rows, TILE_TOKENS)])
        return project(project(rows, [self.gate_proj, self.up_proj]), [self.down_proj], is_gated=True)
