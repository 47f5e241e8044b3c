"""`add_rms_norm` (kernels/norm.py) in one kernel for each pass.

The backward pass keeps the normalised input in 16 bits, instead of the residual stream in 32.
"""

from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

MAX_PROGRAMS = 2048
"""A backward kernel sums the gradient of a weight over the tokens of each of its programs. torch adds those sums."""


def num_warps(num_values: int) -> int:
    """For a program that holds this many values."""
    return min(max(num_values // 512, 1), 16)


@triton.jit
def _forward(hidden, addend, weight, summed, normed, units, factors, eps, WIDTH: tl.constexpr, BLOCK: tl.constexpr):
    row = tl.program_id(0).to(tl.int64)
    columns = tl.arange(0, BLOCK)
    inside = columns < WIDTH
    places = row * WIDTH + columns
    x = tl.load(hidden + places, inside, 0.0).to(tl.float32)
    if addend is not None:
        x += tl.load(addend + places, inside, 0.0).to(tl.float32)
        tl.store(summed + places, x, inside)
    factor = tl.rsqrt(tl.sum(x * x) / WIDTH + eps)
    tl.store(factors + row, factor)
    tl.store(units + places, x * factor, inside)
    tl.store(normed + places, x * factor * tl.load(weight + columns, inside).to(tl.float32), inside)


@triton.jit(do_not_specialize=["num_rows"])
def _backward(
    grad_summed, grad_normed, units, factors, weight, grad_hidden, grad_addend, weight_sums, num_rows,
    WIDTH: tl.constexpr, BLOCK: tl.constexpr,
):  # fmt: skip
    columns = tl.arange(0, BLOCK)
    inside = columns < WIDTH
    scale = tl.load(weight + columns, inside, 0.0).to(tl.float32)
    weight_sum = tl.zeros([BLOCK], tl.float32)
    for row in range(tl.program_id(0), num_rows, tl.num_programs(0)):
        places = tl.cast(row, tl.int64) * WIDTH + columns
        unit = tl.load(units + places, inside, 0.0).to(tl.float32)
        grad = tl.load(grad_normed + places, inside, 0.0).to(tl.float32)
        weight_sum += grad * unit
        grad *= scale
        grad = (grad - unit * (tl.sum(grad * unit) / WIDTH)) * tl.load(factors + row)
        if grad_summed is not None:
            grad += tl.load(grad_summed + places, inside, 0.0)
        tl.store(grad_hidden + places, grad, inside)
        if grad_addend is not None:
            tl.store(grad_addend + places, grad, inside)
    if weight_sums is not None:
        tl.store(weight_sums + tl.program_id(0) * WIDTH + columns, weight_sum, inside)


def _sizes(width: int) -> dict[str, int]:
    block = triton.next_power_of_2(width)
    return {"WIDTH": width, "BLOCK": block, "num_warps": num_warps(block)}


class _AddRmsNorm(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, hidden: Tensor, addend: Tensor | None, weight: Tensor, eps: float, dtype: torch.dtype
    ) -> tuple[Tensor, Tensor]:
        summed = hidden if addend is None else torch.empty_like(hidden)
        normed, units = (torch.empty_like(hidden, dtype=dtype) for _ in range(2))
        factors = hidden.new_empty(len(hidden), dtype=torch.float32)
        _forward[(len(hidden),)](hidden, addend, weight, summed, normed, units, factors, eps, **_sizes(len(weight)))
        ctx.save_for_backward(units, factors, weight)
        ctx.set_materialize_grads(False)
        ctx.dtypes = hidden.dtype, None if addend is None else addend.dtype
        return summed, normed

    @staticmethod
    def backward(ctx: Any, *grads: Tensor | None) -> tuple[Tensor | None, ...]:
        units, factors, weight = ctx.saved_tensors
        grad_summed, grad_normed = (None if grad is None else grad.contiguous() for grad in grads)
        grad_hidden, grad_addend = (dtype and torch.empty_like(units, dtype=dtype) for dtype in ctx.dtypes)
        is_trained = ctx.needs_input_grad[2]
        num_programs = min(len(units), MAX_PROGRAMS) if is_trained else len(units)
        sums = factors.new_empty(num_programs, len(weight)) if is_trained else None
        _backward[(num_programs,)](
            grad_summed, grad_normed, units, factors, weight, grad_hidden, grad_addend, sums, len(units),
            **_sizes(len(weight)),
        )  # fmt: skip
        return grad_hidden, grad_addend, None if sums is None else sums.sum(dim=0), None, None


def add_rms_norm(
    hidden: Tensor, addend: Tensor | None, weight: Tensor, eps: float, dtype: torch.dtype
) -> tuple[Tensor, Tensor]:
    addend = None if addend is None else addend.contiguous()
    results: tuple[Tensor, Tensor] = _AddRmsNorm.apply(hidden.contiguous(), addend, weight, eps, dtype)
    return results
