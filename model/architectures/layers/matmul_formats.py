"""How a linear layer multiplies in training: with its weights as they are stored, or in int8 (kernels/int8.py).

N tokens.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from kernels import int8
from kernels.frozen_matrix import FrozenMatrix, are_adjacent, as_one, input_gradient, product_with
from kernels.int8 import Int8Matrix
from model.architectures.layers.precision import matmul_dtype


class MatmulFormat:
    """Floats, NF4 or MXFP4, as the weights are stored. A frozen weight is converted again for the backward pass."""

    def can_join(self, rows: Tensor, matrices: Sequence[FrozenMatrix]) -> bool:
        """Whether `multiply` takes these matrices together. They must be adjacent in memory, unless they are trained
        weights that are copied anyway to change their dtype."""
        weight = matrices[0].values
        return are_adjacent(matrices) or (self is EXACT and weight.requires_grad and weight.dtype != matmul_dtype(rows))

    def multiply(
        self, rows: Tensor, matrices: Sequence[FrozenMatrix], addend: Tensor | None, bias: Tensor | None
    ) -> Tensor:
        """`rows` [N, in] times the transpose of the joined matrices, plus `addend` and `bias`.

        The addend is added before the product is rounded, and may be overwritten.
        """
        values, scales = _as_one(matrices)
        if addend is None and (values.requires_grad or values.dtype == rows.dtype):
            return F.linear(rows, values, bias)
        if not torch.is_grad_enabled():  # for one token, `apply` takes as long as a small matmul
            return _plus(product_with(rows.to(matmul_dtype(rows)), values, scales, addend), bias)
        return _plus(_FrozenMatmul.apply(rows, addend, FrozenMatrix(values, scales), None), bias)


class Int8Format(MatmulFormat):
    """Quantizes the weights in each pass. The backward pass keeps only the quantized input, which has one byte per value."""

    def multiply(
        self, rows: Tensor, matrices: Sequence[FrozenMatrix], addend: Tensor | None, bias: Tensor | None
    ) -> Tensor:
        return _plus(_Int8Matmul.apply(rows, _as_one(matrices).values, addend), bias)


@dataclass(frozen=True)
class PreparedInt8(MatmulFormat):
    """Frozen weights that were quantized once. Tensor cores need both factors in rows, so a GPU also has the `transposed` ones."""

    matrix: FrozenMatrix
    transposed: FrozenMatrix | None

    @classmethod
    def of_weights(cls, weights: Sequence[Tensor]) -> PreparedInt8:
        """The format for a group of layers, on the device of their weights."""
        if weights[0].is_cpu:
            parts = [*map(int8.quantize, weights)]
            return cls(FrozenMatrix(*map(torch.cat, zip(*parts, strict=True))), None)
        joined = torch.cat([*weights])
        return cls(FrozenMatrix(*int8.quantize(joined)), FrozenMatrix(*int8.quantize(joined.T.contiguous())))

    def can_join(self, rows: Tensor, matrices: Sequence[FrozenMatrix]) -> bool:
        return True

    def multiply(
        self, rows: Tensor, matrices: Sequence[FrozenMatrix], addend: Tensor | None, bias: Tensor | None
    ) -> Tensor:
        return _plus(_FrozenMatmul.apply(rows, addend, self.matrix, self.transposed), bias)


EXACT, INT8 = MatmulFormat(), Int8Format()


def _plus(product: Tensor, bias: Tensor | None) -> Tensor:
    return product if bias is None else product + bias.to(product.dtype)


def _as_one(matrices: Sequence[FrozenMatrix]) -> FrozenMatrix:
    if len(matrices) > 1 and matrices[0].values.requires_grad:
        weights = [matrix.values for matrix in matrices]
        return FrozenMatrix(_JoinedWeights.apply(*weights) if are_adjacent(matrices) else torch.cat(weights))
    return as_one(matrices)


class _JoinedWeights(torch.autograd.Function):
    """`torch.cat` without a copy."""

    @staticmethod
    def forward(ctx: Any, *weights: Tensor) -> Tensor:
        ctx.sizes = [*map(len, weights)]
        return as_one([FrozenMatrix(weight.detach()) for weight in weights]).values

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Sequence[Tensor]:
        return grads[0].split_with_sizes(ctx.sizes)


class _FrozenMatmul(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, rows: Tensor, addend: Tensor | None, matrix: FrozenMatrix, transposed: FrozenMatrix | None
    ) -> Tensor:
        # With `save_for_backward`, activation checkpointing would repeat a layer's last matmul, which no gradient needs.
        ctx.matrix = matrix
        ctx.transposed = transposed
        return product_with(rows.to(matmul_dtype(rows)), *matrix, None if addend is None else addend.detach())

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        grad_rows = None
        if ctx.needs_input_grad[0] and (transposed := ctx.transposed) is not None:
            grad_rows = product_with(grads[0].contiguous(), transposed.values, transposed.scales, None)
        elif ctx.needs_input_grad[0]:
            grad_rows = input_gradient(grads[0].contiguous(), *ctx.matrix)
        return grad_rows, grads[0] if ctx.needs_input_grad[1] else None, None, None


class _Int8Matmul(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows: Tensor, weight: Tensor, addend: Tensor | None) -> Tensor:
        dtype = matmul_dtype(rows)
        values, scales = quantized = int8.quantize(rows)
        ctx.save_for_backward(values if ctx.needs_input_grad[1] else None, scales, weight)
        return int8.matmul_transposed(quantized, _quantize_weight(weight, dtype), dtype=dtype, addend=addend)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        values, scales, weight = ctx.saved_tensors
        grad = grads[0].contiguous()
        grad_rows = int8.matmul(grad, _quantize_weight(weight, grad.dtype)) if ctx.needs_input_grad[0] else None
        grad_weight = int8.matmul(grad.T, Int8Matrix(values, scales)) if ctx.needs_input_grad[1] else None
        return grad_rows, grad_weight, grads[0] if ctx.needs_input_grad[2] else None


def _quantize_weight(weight: Tensor, dtype: torch.dtype) -> Int8Matrix:
    return int8.quantize(weight if weight.is_cpu else weight.to(dtype))  # a GPU's kernel takes 16 bits
