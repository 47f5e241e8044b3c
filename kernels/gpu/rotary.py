"""`split_heads` (kernels/rotary.py) in one kernel for each pass. A program takes all heads of a token."""

from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

from kernels.gpu.norm import MAX_PROGRAMS, num_warps


@triton.jit
def _load_halves(heads, COUNT: tl.constexpr, HALF: tl.constexpr, ROWS: tl.constexpr, COLUMNS: tl.constexpr):
    rows = tl.arange(0, ROWS)[:, None]
    columns = tl.arange(0, COLUMNS)[None, :]
    inside = (rows < COUNT) & (columns < HALF)
    first = heads + rows * 2 * HALF + columns
    return tl.load(first, inside, 0.0).to(tl.float32), tl.load(first + HALF, inside, 0.0).to(tl.float32)


@triton.jit
def _store_halves(heads, first, second, COUNT: tl.constexpr, HALF: tl.constexpr):
    rows = tl.arange(0, first.shape[0])[:, None]
    columns = tl.arange(0, first.shape[1])[None, :]
    inside = (rows < COUNT) & (columns < HALF)
    tl.store(heads + rows * 2 * HALF + columns, first, inside)
    tl.store(heads + rows * 2 * HALF + columns + HALF, second, inside)


@triton.jit
def _norm_factor(first, second, eps, HALF: tl.constexpr):
    return tl.rsqrt(tl.sum(first * first + second * second, 1, keep_dims=True) / (2 * HALF) + eps)


@triton.jit
def _rotate(source, target, weight, cos, sin, eps, COUNT: tl.constexpr, HALF: tl.constexpr, ROWS: tl.constexpr):
    first, second = _load_halves(source, COUNT, HALF, ROWS, cos.shape[1])
    if weight is not None:
        factor = _norm_factor(first, second, eps, HALF)
        first_scale, second_scale = _load_halves(weight, 1, HALF, 1, cos.shape[1])
        first *= factor * first_scale
        second *= factor * second_scale
    _store_halves(target, first * cos - second * sin, second * cos + first * sin, COUNT, HALF)


@triton.jit
def _rotate_back(
    grad, source, target, weight, cos, sin, eps, COUNT: tl.constexpr, HALF: tl.constexpr, ROWS: tl.constexpr
):
    """Stores the gradient of `source`, and returns the terms of that of `weight`."""
    of_first, of_second = _load_halves(grad, COUNT, HALF, ROWS, cos.shape[1])
    of_first, of_second = of_first * cos + of_second * sin, of_second * cos - of_first * sin
    first_terms, second_terms = of_first, of_second
    if weight is not None:
        first, second = _load_halves(source, COUNT, HALF, ROWS, cos.shape[1])
        factor = _norm_factor(first, second, eps, HALF)
        first *= factor
        second *= factor
        first_terms, second_terms = of_first * first, of_second * second
        first_scale, second_scale = _load_halves(weight, 1, HALF, 1, cos.shape[1])
        of_first *= first_scale
        of_second *= second_scale
        mean = tl.sum(of_first * first + of_second * second, 1, keep_dims=True) / (2 * HALF)
        of_first = (of_first - first * mean) * factor
        of_second = (of_second - second * mean) * factor
    _store_halves(target, of_first, of_second, COUNT, HALF)
    return first_terms, second_terms


@triton.jit
def _angles(cos, sin, token, HALF: tl.constexpr, COLUMNS: tl.constexpr):
    """The second half of each table has the plain values."""
    columns = tl.arange(0, COLUMNS)[None, :]
    places = token * 2 * HALF + HALF + columns
    return tl.load(cos + places, columns < HALF, 0.0), tl.load(sin + places, columns < HALF, 0.0)


@triton.jit
def _forward(
    heads, cos, sin, q_weight, k_weight, queries, keys, values, eps,
    H: tl.constexpr, K: tl.constexpr, HALF: tl.constexpr, H_ROWS: tl.constexpr, K_ROWS: tl.constexpr, COLUMNS: tl.constexpr,
):  # fmt: skip
    token = tl.program_id(0).to(tl.int64)
    D: tl.constexpr = 2 * HALF
    c, s = _angles(cos, sin, token, HALF, COLUMNS)
    own = heads + token * (H + 2 * K) * D
    _rotate(own, queries + token * H * D, q_weight, c, s, eps, H, HALF, H_ROWS)
    _rotate(own + H * D, keys + token * K * D, k_weight, c, s, eps, K, HALF, K_ROWS)
    first, second = _load_halves(own + (H + K) * D, K, HALF, K_ROWS, COLUMNS)
    _store_halves(values + token * K * D, first, second, K, HALF)


@triton.jit(do_not_specialize=["num_tokens"])
def _backward(
    grad_queries, grad_keys, grad_values, heads, cos, sin, q_weight, k_weight, grad_heads, weight_sums, eps, num_tokens,
    H: tl.constexpr, K: tl.constexpr, HALF: tl.constexpr, H_ROWS: tl.constexpr, K_ROWS: tl.constexpr, COLUMNS: tl.constexpr,
):  # fmt: skip
    D: tl.constexpr = 2 * HALF
    q_first, q_second = tl.zeros([H_ROWS, COLUMNS], tl.float32), tl.zeros([H_ROWS, COLUMNS], tl.float32)
    k_first, k_second = tl.zeros([K_ROWS, COLUMNS], tl.float32), tl.zeros([K_ROWS, COLUMNS], tl.float32)
    for number in range(tl.program_id(0), num_tokens, tl.num_programs(0)):
        token = tl.cast(number, tl.int64)
        c, s = _angles(cos, sin, token, HALF, COLUMNS)
        own = token * (H + 2 * K) * D
        grad = grad_queries + token * H * D
        first, second = _rotate_back(grad, heads + own, grad_heads + own, q_weight, c, s, eps, H, HALF, H_ROWS)
        q_first += first
        q_second += second
        own += H * D
        grad = grad_keys + token * K * D
        first, second = _rotate_back(grad, heads + own, grad_heads + own, k_weight, c, s, eps, K, HALF, K_ROWS)
        k_first += first
        k_second += second
        of_first, of_second = _load_halves(grad_values + token * K * D, K, HALF, K_ROWS, COLUMNS)
        _store_halves(grad_heads + own + K * D, of_first, of_second, K, HALF)
    if weight_sums is not None:
        sums = weight_sums + tl.program_id(0) * 2 * D
        _store_halves(sums, tl.sum(q_first, 0, keep_dims=True), tl.sum(q_second, 0, keep_dims=True), 1, HALF)
        _store_halves(sums + D, tl.sum(k_first, 0, keep_dims=True), tl.sum(k_second, 0, keep_dims=True), 1, HALF)


def _sizes(queries: Tensor, keys: Tensor) -> dict[str, int]:
    counts = queries.shape[1], keys.shape[1], queries.shape[2] // 2
    blocks = [triton.next_power_of_2(count) for count in counts]
    sizes = dict(zip(("H", "K", "HALF", "H_ROWS", "K_ROWS", "COLUMNS"), (*counts, *blocks), strict=True))
    return sizes | {"num_warps": num_warps(2 * blocks[0] * blocks[2])}


class _SplitHeads(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, heads: Tensor, cos: Tensor, sin: Tensor, q_weight: Tensor | None, k_weight: Tensor | None, eps: float,
        num_keys: int,
    ) -> tuple[Tensor, ...]:  # fmt: skip
        num_tokens, num_heads, width = heads.shape
        parts = [heads.new_empty(num_tokens, count, width) for count in (num_heads - 2 * num_keys, num_keys, num_keys)]
        _forward[(num_tokens,)](heads, cos, sin, q_weight, k_weight, *parts, eps, **_sizes(parts[0], parts[1]))
        ctx.save_for_backward(None if q_weight is None else heads, cos, sin, q_weight, k_weight)
        ctx.eps = eps
        return tuple(parts)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        heads, cos, *others = ctx.saved_tensors
        num_tokens, _, width = grads[0].shape
        grad_heads = grads[0].new_empty(num_tokens, sum(grad.shape[1] for grad in grads), width)
        is_trained = ctx.needs_input_grad[3]
        num_programs = min(num_tokens, 2 * MAX_PROGRAMS) if is_trained else num_tokens
        sums = cos.new_empty(num_programs, 2, width) if is_trained else None
        _backward[(num_programs,)](
            *(grad.contiguous() for grad in grads), grad_heads if heads is None else heads, cos, *others, grad_heads, sums,
            ctx.eps, num_tokens, **_sizes(grads[0], grads[1]),
        )  # fmt: skip
        return grad_heads, None, None, *((None, None) if sums is None else sums.sum(dim=0)), None, None


def split_heads(
    heads: Tensor, cos: Tensor, sin: Tensor, q_weight: Tensor | None, k_weight: Tensor | None, eps: float, num_keys: int
) -> tuple[Tensor, ...]:
    parts: tuple[Tensor, ...] = _SplitHeads.apply(heads.contiguous(), cos, sin, q_weight, k_weight, eps, num_keys)
    return parts
