"""A linear layer that can compute all three of its matmuls in int8 (kernels/int8.py).

In int8, the backward pass keeps only the quantized input, which has one byte per value. A CPU quantizes a frozen weight
once (`Recipe.prepares_int8`). Any other weight is quantized in each pass, and the compiler may keep it until the backward pass.
Losses are measured with the exact weights.
"""

from typing import Any

import torch
from torch import Tensor, nn

from kernels import int8
from kernels.int8 import Int8Matrix
from model.architectures.layers.frozen_matrix import frozen_matmul
from model.architectures.layers.precision import matmul_dtype


class Linear(nn.Linear):
    """`nn.Linear` with the choice of int8. A frozen weight may have another dtype than the input."""

    uses_int8 = False
    int8_weight: Int8Matrix | None = None

    def reset_parameters(self) -> None:
        """Skips the meta device, where drawing random weights is slow and has no effect."""
        if not self.weight.is_meta:
            super().reset_parameters()

    def quantize_input(self, input: Tensor) -> Int8Matrix | None:
        """The input in int8, if this layer uses that. Layers with the same input can share it."""
        return int8.quantize(input.detach().flatten(0, -2)) if self.uses_int8 else None

    def forward(self, input: Tensor, quantized: Int8Matrix | None = None) -> Tensor:
        """Transform `input` [..., in_features]. `quantized` is the result of `quantize_input`, if that is known."""
        if self.uses_int8:
            product = self._int8_matmul(input, quantized)
        elif self.weight.requires_grad or self.weight.dtype == input.dtype:
            return super().forward(input)
        else:
            product = frozen_matmul(input, self.weight)
        return self._with_bias(product)

    def _with_bias(self, product: Tensor) -> Tensor:
        return product if self.bias is None else product + self.bias.to(product.dtype)

    def _int8_matmul(self, input: Tensor, quantized: Int8Matrix | None, addend: Tensor | None = None) -> Tensor:
        quantized = quantized or self.quantize_input(input)
        assert quantized is not None
        product: Tensor = _Int8Matmul.apply(input, *quantized, self.weight, addend, self.int8_weight)
        return product


def set_int8(model: nn.Module, *, enabled: bool) -> None:
    """Choose whether the linear layers and the frozen experts of a model compute in int8. No pass may be in progress."""
    for module in model.modules():
        if hasattr(module, "uses_int8"):
            vars(module)["uses_int8"] = enabled


class _Int8Matmul(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        input: Tensor,
        values: Tensor,
        scales: Tensor,
        weight: Tensor,
        addend: Tensor | None,
        prepared: Int8Matrix | None,
    ) -> Tensor:
        is_weight_trained = ctx.needs_input_grad[3]
        ctx.save_for_backward(values if is_weight_trained else None, scales, weight)
        ctx.prepared = prepared
        rows = int8.matmul_transposed(
            Int8Matrix(values, scales),
            prepared or int8.quantize(weight),
            dtype=matmul_dtype(input),
            addend=None if addend is None else addend.flatten(0, -2),
        )
        return rows.view(*input.shape[:-1], -1)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        values, scales, weight = ctx.saved_tensors
        grad = grads[0].flatten(0, -2).contiguous()
        grad_input = None
        if ctx.needs_input_grad[0]:
            grad_input = int8.matmul(grad, ctx.prepared or int8.quantize(weight)).view(*grads[0].shape[:-1], -1)
        grad_weight = int8.matmul(grad.T, Int8Matrix(values, scales)) if ctx.needs_input_grad[3] else None
        return grad_input, None, None, grad_weight, grads[0] if ctx.needs_input_grad[4] else None, None
