"""Activation checkpointing: the forward pass keeps only a layer's input, and the backward pass recomputes the rest.

`torch.utils.checkpoint` does the same, but its first use loads torch's compiler, which takes seconds and 70 MB.
"""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor


def checkpointed(layer: Callable[[Tensor], Tensor], hidden: Tensor, parameters: Iterable[Tensor]) -> Tensor:
    """`layer(hidden)` with activation checkpointing. `parameters` are all those that `layer` uses."""
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    out: Tensor = _CheckpointedLayer.apply(hidden, layer, *trained)  # type: ignore[no-untyped-call]
    return out


class _CheckpointedLayer(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, hidden: Tensor, layer: Callable[[Tensor], Tensor], *trained: Tensor) -> Tensor:
        ctx.save_for_backward(hidden)
        device = hidden.device.type
        # The last value: converted weights must not be shared with the backward pass of another thread.
        ctx.autocast = device, torch.get_autocast_dtype(device), torch.is_autocast_enabled(device), False
        ctx.layer = layer
        ctx.trained = trained
        with torch.autocast(*ctx.autocast):
            return layer(hidden)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        hidden = ctx.saved_tensors[0].detach().requires_grad_()
        with torch.enable_grad(), torch.autocast(*ctx.autocast):
            # With `grad_outputs` instead of the product, torch would load its compiler: seconds, and 70 MB.
            product = (ctx.layer(hidden) * grads[0]).sum()
        of_hidden, *of_trained = torch.autograd.grad(product, (hidden, *ctx.trained))
        return of_hidden, None, *of_trained
