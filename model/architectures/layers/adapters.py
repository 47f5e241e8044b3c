"""The adapters' part SCALE·B·(A·x) of linear layers that have the same input (model/architectures/lora.py).

All matrices A are one matmul. Behind SwiGLU, the backward pass computes x again, which saves a fifth of a layer's activations.

N tokens, R the rank.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from kernels.float_matmul import matmul_in_fp32
from kernels.swiglu import swiglu, swiglu_backward
from model.architectures.layers.precision import matmul_dtype

SCALE = 2.0
"""Factor of the adapters' part. `peft` calls it `lora_alpha / r`."""


class Adapter(NamedTuple):
    """A [R, in] and B [out, R]."""

    first: Tensor
    second: Tensor


def with_adapters(rows: Tensor, adapters: Sequence[Adapter], *, is_gated: bool) -> tuple[Tensor, Tensor]:
    """The input [N, in] of the frozen weights, and the parts of the adapters side by side. See `project`."""
    if torch.is_grad_enabled() and not torch.compiler.is_compiling():
        firsts, seconds = zip(*adapters, strict=True)
        results: tuple[Tensor, Tensor] = _Adapters.apply(rows.to(matmul_dtype(rows)), is_gated, *firsts, *seconds)
        return results
    ((first, second),) = adapters
    rows = swiglu(rows) if is_gated else rows
    return rows, F.linear(SCALE * F.linear(rows, first), second)


class _Adapters(torch.autograd.Function):
    """It also returns its input, so that its backward pass can add to the gradient from the frozen weights in place."""

    @staticmethod
    def forward(ctx: Any, rows: Tensor, is_gated: bool, *matrices: Tensor) -> tuple[Tensor, Tensor]:
        count = len(matrices) // 2
        firsts = (torch.cat(matrices[:count]) if count > 1 else matrices[0]).to(rows.dtype)
        seconds = [matrix.to(rows.dtype) for matrix in matrices[count:]]
        x = swiglu(rows) if is_gated else rows.view_as(rows)
        low = x.new_empty(len(x), len(firsts)).addmm_(x, firsts.T, beta=0, alpha=SCALE)
        parts = x.new_empty(len(x), sum(map(len, seconds)))
        for own, second, part in zip(low.chunk(count, dim=1), seconds, _by_layer(parts, seconds), strict=True):
            torch.mm(own, second.T, out=part)
        ctx.save_for_backward(rows, low, firsts, *seconds)
        ctx.is_gated = is_gated
        ctx.set_materialize_grads(False)
        if not ctx.needs_input_grad[0]:
            ctx.mark_non_differentiable(x)
        return x, parts

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> tuple[Tensor | None, ...]:
        x, low, firsts, *seconds = ctx.saved_tensors
        grad_x, grad_parts = grads
        grad_low = torch.empty_like(low)
        grad_seconds = []
        lows = zip(low.chunk(len(seconds), dim=1), grad_low.chunk(len(seconds), dim=1), strict=True)
        for (own, grad_own), second, grad in zip(lows, seconds, _by_layer(grad_parts, seconds), strict=True):
            grad_own.addmm_(grad, second, beta=0, alpha=SCALE)
            grad_seconds.append(matmul_in_fp32(grad.T, own))
        if grad_x is not None:
            grad_x.addmm_(grad_low, firsts)
        if ctx.is_gated:
            grad_x, x = (None, swiglu(x)) if grad_x is None else swiglu_backward(x, grad_x)
        return grad_x, None, *matmul_in_fp32(grad_low.T, x).chunk(len(seconds)), *grad_seconds


def _by_layer(columns: Tensor, seconds: Sequence[Tensor]) -> Sequence[Tensor]:
    return columns.split_with_sizes([*map(len, seconds)], dim=1)
