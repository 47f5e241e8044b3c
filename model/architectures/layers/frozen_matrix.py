"""A matrix that is not trained, and matmuls with it.

It has 16 bits per value, or 4 (NF4 of QLoRA, arXiv 2305.14314). For a
matmul in another dtype it is converted, and the result is then discarded. A CPU converts it in chunks
of a few rows, which stay in its cache.

The result of a matmul is allocated before the first chunk. Small results between the chunks would fragment
glibc's heap, which would then grow by the size of the whole converted matrix.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from kernels.blockwise import NF4_BLOCK, dequantize_nf4
from model.architectures.layers.precision import matmul_dtype

NF4_BYTES = 0.5 + 4 / NF4_BLOCK
"""Bytes per value, with the scales."""
SCALES_SUFFIX = "_scales"
CHUNK_VALUES = 1 << 21
_GENERATION_CHUNK_VALUES = 1 << 18
"""Converting a matrix takes longer than its matmul with one token, unless the chunks fit into the second-level cache."""


class FrozenMatrix(NamedTuple):
    """A matrix [out, in]. The dtype of `values` tells how it is stored:

    floats   values [out, in]        no scales
    uint8    values [out, in / 2]    fp32 scales [out · in / NF4_BLOCK]; both have the bytes of bitsandbytes
    """

    values: Tensor
    scales: Tensor | None = None

    def width(self) -> int:
        """The number of inputs."""
        return self.values.shape[1] * (2 if self.values.dtype == torch.uint8 else 1)

    def dequantize(self, dtype: torch.dtype) -> Tensor:
        """The matrix [out, in] in a float dtype."""
        return _dequantize(self.values, self.scales, dtype)

    def chunks(self, num_values: int = CHUNK_VALUES) -> Iterator[FrozenMatrix]:
        """Views of consecutive rows, with about this many values each."""
        num_rows = len(self.values)
        step = NF4_BLOCK * max(1, num_values // (NF4_BLOCK * self.width()))  # no block is cut
        for start in range(0, num_rows, step):
            scales = self.scales
            if scales is not None:
                scales = scales[start * len(scales) // num_rows : (start + step) * len(scales) // num_rows]
            yield FrozenMatrix(self.values[start : start + step], scales)


def frozen_matmul(input: Tensor, values: Tensor, scales: Tensor | None = None) -> Tensor:
    """`input` [..., in] times the transpose of a `FrozenMatrix`. The backward pass keeps no converted weights."""
    product: Tensor = _FrozenMatmul.apply(input, values, scales)  # type: ignore[no-untyped-call]
    return product


def _dequantize(values: Tensor, scales: Tensor | None, dtype: torch.dtype) -> Tensor:
    if scales is None:
        return values.to(dtype)
    return dequantize_nf4(values, scales, dtype).view(len(values), -1)


def _is_converted_in_chunks(values: Tensor, other: Tensor) -> bool:
    is_ready = values.dtype == other.dtype and values.device == other.device
    return values.is_cpu and not is_ready and not torch.compiler.is_compiling()


def _is_one_token(input: Tensor) -> bool:
    return input.numel() == input.shape[-1]


def _converted_chunks(matrix: FrozenMatrix, other: Tensor) -> Iterator[tuple[slice, Tensor]]:
    """Consecutive rows with the dtype and the device of `other`. Each chunk may overwrite the one before it."""
    buffer = None
    start = 0
    for chunk in matrix.chunks(_GENERATION_CHUNK_VALUES if _is_one_token(other) else CHUNK_VALUES):
        rows = slice(start, start := start + len(chunk.values))
        if chunk.scales is None:
            buffer = other.new_empty(chunk.values.shape) if buffer is None else buffer
            yield rows, buffer[: len(chunk.values)].copy_(chunk.values)
        else:
            yield rows, chunk.dequantize(other.dtype)


def matmul_transposed(input: Tensor, values: Tensor, scales: Tensor | None = None) -> Tensor:
    """`input` [..., in] times the transpose of a `FrozenMatrix`, in the dtype of `input` and without autograd."""
    if not _is_converted_in_chunks(values, input):
        return F.linear(input, _dequantize(values, scales, input.dtype))
    if (
        input.is_cpu
        and _is_one_token(input)
        and values.dtype == torch.bfloat16
        and values.numel() > _GENERATION_CHUNK_VALUES
    ):
        # This matmul is fast also on CPUs without bf16 instructions, and sums in fp32.
        return torch.mv(values, input.flatten().bfloat16()).to(input.dtype).view(*input.shape[:-1], -1)
    product = input.new_empty(*input.shape[:-1], len(values))
    for rows, chunk in _converted_chunks(FrozenMatrix(values, scales), input):
        product[..., rows] = F.linear(input, chunk)
    return product


def matmul(grad: Tensor, values: Tensor, scales: Tensor | None = None) -> Tensor:
    """Like `matmul_transposed`, for `grad` [..., out] times the matrix."""
    if not _is_converted_in_chunks(values, grad):
        return grad @ _dequantize(values, scales, grad.dtype)
    matrix = FrozenMatrix(values, scales)
    total = grad.new_zeros(*grad.shape[:-1], matrix.width(), dtype=torch.float32)
    for rows, chunk in _converted_chunks(matrix, grad):
        total += grad[..., rows] @ chunk
    return total.to(grad.dtype)


# The compiler cannot look into this operator. Otherwise it would keep the converted weight of the forward pass for it.
_opaque_input_gradient = torch.library.custom_op("llm_node::frozen_input_gradient", matmul, mutates_args=())
_opaque_input_gradient.register_fake(
    lambda grad, *matrix: grad.new_empty(*grad.shape[:-1], FrozenMatrix(*matrix).width())
)


class _FrozenMatmul(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, input: Tensor, values: Tensor, scales: Tensor | None) -> Tensor:
        # With `save_for_backward`, activation checkpointing would repeat a layer's last matmul, which no gradient needs.
        ctx.values = values
        ctx.scales = scales
        return matmul_transposed(input.to(matmul_dtype(input)), values, scales)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None, None]:
        compute = _opaque_input_gradient if torch.compiler.is_compiling() else matmul
        return compute(grads[0], ctx.values, ctx.scales), None, None
