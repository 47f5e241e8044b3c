"""The feed-forward part of a decoder layer.

B sequences, T tokens, W width.
"""

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from model.architectures.layers.linear import Linear
from model.architectures.lora import AdaptedLinear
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
        quantized = self.gate_proj.quantize_input(hidden)
        gate = self.gate_proj(hidden, quantized)
        up = self.up_proj(hidden, quantized)
        if hidden.is_cpu and isinstance(self.down_proj, AdaptedLinear):  # a GPU's compiler chooses what to keep
            gated, low_rank = _AdaptedSwiGLU.apply(gate, up, self.down_proj.lora_A)
            return self.down_proj.forward(gated, low_rank=low_rank)
        out: Tensor = self.down_proj(F.silu(gate) * up)
        return out


class _AdaptedSwiGLU(torch.autograd.Function):
    """x = silu(gate) · up, and the adapter's A·x. Autograd would also keep silu(gate) and x, which are a third of a layer's
    activations and cheap to compute again."""

    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor, adapter: Tensor) -> tuple[Tensor, Tensor]:
        ctx.save_for_backward(gate, up, adapter)
        gated = F.silu(gate).mul_(up)
        return gated, F.linear(gated, adapter)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        gate, up, adapter = ctx.saved_tensors
        activated = F.silu(gate)
        grad_adapter = grads[1].flatten(0, -2).T @ (activated * up).flatten(0, -2)
        grad_gated = (grads[1] @ adapter.to(gate.dtype)).add_(grads[0])
        return torch.ops.aten.silu_backward(grad_gated * up, gate), activated.mul_(grad_gated), grad_adapter
