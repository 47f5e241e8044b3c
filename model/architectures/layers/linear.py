"""Linear layers. Those with the same input are computed as one matmul, if that needs no further copy of their weights.

A layer's `format` says how it multiplies in training (matmul_formats.py). Passes without gradients always use the exact weights,
so no format changes a measured loss.

N tokens.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from kernels.frozen_matrix import FrozenMatrix
from kernels.swiglu import swiglu, swiglu_backward
from model.architectures.layers.adapters import Adapter, with_adapters
from model.architectures.layers.matmul_formats import EXACT, MatmulFormat


class Linear(nn.Linear):
    """`nn.Linear` with a choice of format. A frozen weight may have another dtype than the input."""

    format: MatmulFormat = EXACT

    def reset_parameters(self) -> None:
        """Skips the meta device, where drawing random weights is slow and has no effect."""
        if not self.weight.is_meta:
            super().reset_parameters()

    @property
    def matrix(self) -> FrozenMatrix:
        """The weight, which may be quantized."""
        return FrozenMatrix(self.weight)

    @property
    def adapter(self) -> Adapter | None:
        return None

    def forward(self, input: Tensor) -> Tensor:
        """Transform `input` [..., in_features]."""
        return project(input.reshape(-1, input.shape[-1]), [self]).view(*input.shape[:-1], -1)


def joined_layers(model: nn.Module) -> Iterator[list[Linear]]:
    """All linear layers, in the groups that `project` gets. A module names a group of its children in its attribute `joined`."""
    for module in model.modules():
        layers = {name: child for name, child in module.named_children() if isinstance(child, Linear)}
        if group := [layers.pop(name) for name in getattr(module, "joined", ())]:
            yield group
        yield from ([layer] for layer in layers.values())


def project(rows: Tensor, layers: Sequence[Linear], *, is_gated: bool = False) -> Tensor:
    """The outputs of layers for `rows` [N, in], side by side. With `is_gated`, their input is the `swiglu` of the rows."""
    first = layers[0]
    format = first.format if torch.is_grad_enabled() else EXACT
    matrices = [layer.matrix for layer in layers]
    if len(layers) > 1 and not (torch.is_grad_enabled() and format.can_join(rows, matrices)):
        return torch.cat([project(rows, [layer], is_gated=is_gated) for layer in layers], dim=1)
    addend = None
    if adapters := [adapter for layer in layers if (adapter := layer.adapter) is not None]:
        rows, addend = with_adapters(rows, adapters, is_gated=is_gated)
    elif is_gated:
        rows = _SwiGlu.apply(rows)
    biases: list[Tensor] = [layer.bias for layer in layers if layer.bias is not None]
    return format.multiply(rows, matrices, addend, torch.cat(biases) if len(biases) > 1 else first.bias)


class _SwiGlu(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, gate_up: Tensor) -> Tensor:
        ctx.save_for_backward(gate_up)
        return swiglu(gate_up)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Tensor:
        return swiglu_backward(ctx.saved_tensors[0], grads[0])[0]
