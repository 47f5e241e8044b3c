"""A matrix that is not trained, and products with it.

It has 16 bits per value, 8 if the peer computes in int8 (kernels/int8.py), or 4 (NF4 of QLoRA, arXiv 2305.14314). For a
product in another dtype it is converted, and the result is then discarded. A CPU converts only a few rows at a time. They stay
in its cache, and the allocator can reuse their memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from kernels import int8
from model.architectures.layers.precision import product_dtype

NF4_BLOCK = 64
"""This many values of 4 bits share a scale."""
FROZEN_WEIGHT_BYTES = {16: 2.0, 8: 1.0, 4: 0.5 + 4 / NF4_BLOCK}
"""Bytes per value, by its bits."""
PIECE_VALUES = 1 << 21
_GENERATION_PIECE_VALUES = 1 << 18


class FrozenMatrix(NamedTuple):
    """A matrix [out, in]. The dtype of `values` tells how it is stored:

    floats   values [out, in]        no scales
    int8     values [out, in]        fp32 scales [out]
    uint8    values [out, in / 2]    fp32 scales [out · in / NF4_BLOCK]; both have the bytes of bitsandbytes
    """

    values: Tensor
    scales: Tensor | None = None

    def width(self) -> int:
        """The number of inputs."""
        return self.values.shape[1] * (2 if self.values.dtype == torch.uint8 else 1)

    def restored(self, dtype: torch.dtype) -> Tensor:
        """The matrix [out, in] in a float dtype."""
        return _restored(self.values, self.scales, dtype)

    def pieces(self, num_values: int = PIECE_VALUES) -> Iterator[FrozenMatrix]:
        """Views of consecutive rows, with about this many values each."""
        num_rows = len(self.values)
        step = NF4_BLOCK * max(1, num_values // (NF4_BLOCK * self.width()))  # no block is cut
        for start in range(0, num_rows, step):
            scales = self.scales
            if scales is not None:
                scales = scales[start * len(scales) // num_rows : (start + step) * len(scales) // num_rows]
            yield FrozenMatrix(self.values[start : start + step], scales)

    def can_quantize(self, bits: int) -> bool:
        """Whether `quantized` would change it. A matrix is never quantized twice."""
        fits_blocks = self.values.numel() % NF4_BLOCK == 0 and self.width() % 2 == 0
        return self.scales is None and (bits == 8 or (bits == 4 and fits_blocks))

    def quantized(self, bits: int, *, device: torch.device | str = "cpu") -> FrozenMatrix:
        """The matrix with this many bits, in main memory. `device` computes it."""
        if not self.can_quantize(bits):
            return self
        quantize = int8.rounded if bits == 8 else _in_nf4
        pieces = [[each.cpu() for each in quantize(piece.values.to(device).float())] for piece in self.pieces()]
        values, scales = map(torch.cat, zip(*pieces, strict=True))
        return FrozenMatrix(values, scales)


def frozen_product(input: Tensor, values: Tensor, scales: Tensor | None = None) -> Tensor:
    """`input` [..., in] times the transpose of a `FrozenMatrix`. The backward pass keeps no converted weights."""
    product: Tensor = _FrozenProduct.apply(input, values, scales)  # type: ignore[no-untyped-call]
    return product


def _in_nf4(rows: Tensor) -> tuple[Tensor, Tensor]:
    from bitsandbytes.functional import quantize_4bit  # takes seconds to load and is seldom needed

    packed, state = quantize_4bit(rows.reshape(-1, NF4_BLOCK), blocksize=NF4_BLOCK, quant_type="nf4")
    return packed.view(len(rows), -1), state.absmax


def _restored(values: Tensor, scales: Tensor | None, dtype: torch.dtype) -> Tensor:
    if scales is None:
        return values.to(dtype)
    if values.dtype == torch.int8:
        return int8.restored(int8.Rounded(values, scales)).to(dtype)
    import bitsandbytes  # noqa: F401  # registers the operator

    # The function of this name in bitsandbytes needs an object with the device and dtype, which compiled code cannot change.
    # Each block is a row, because version 0.50 decodes shorter rows wrongly on CPUs.
    shape = (len(scales), NF4_BLOCK)
    blocks: Tensor = torch.ops.bitsandbytes.dequantize_4bit(values.view(-1, 1), scales, NF4_BLOCK, "nf4", shape, dtype)
    return blocks.view(len(values), -1)


def _is_converted_in_pieces(values: Tensor, dtype: torch.dtype) -> bool:
    return values.is_cpu and values.dtype != dtype and not torch.compiler.is_compiling()


def _product(input: Tensor, values: Tensor, scales: Tensor | None) -> Tensor:
    dtype = product_dtype(input)
    if not _is_converted_in_pieces(values, dtype):
        return F.linear(input, _restored(values, scales, dtype))
    is_one_token = input.numel() == input.shape[-1]
    pieces = FrozenMatrix(values, scales).pieces(_GENERATION_PIECE_VALUES if is_one_token else PIECE_VALUES)
    products = [F.linear(input, piece.restored(dtype)) for piece in pieces]
    return products[0] if len(products) == 1 else torch.cat(products, dim=-1)


def _input_gradient(grad: Tensor, values: Tensor, scales: Tensor | None) -> Tensor:
    if not _is_converted_in_pieces(values, grad.dtype):
        return grad @ _restored(values, scales, grad.dtype)
    pieces = [*FrozenMatrix(values, scales).pieces()]
    parts = torch.split(grad.flatten(0, -2), len(pieces[0].values), dim=1)
    total = (parts[0] @ pieces[0].restored(grad.dtype)).float()
    for part, piece in zip(parts[1:], pieces[1:], strict=True):
        total += part @ piece.restored(grad.dtype)
    return total.to(grad.dtype).view(*grad.shape[:-1], -1)


# The compiler cannot look into this operator. Otherwise it would keep the converted weight of the forward pass for it.
_opaque_input_gradient = torch.library.custom_op("llm_node::frozen_input_gradient", _input_gradient, mutates_args=())
_opaque_input_gradient.register_fake(
    lambda grad, *matrix: grad.new_empty(*grad.shape[:-1], FrozenMatrix(*matrix).width())
)


class _FrozenProduct(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, input: Tensor, values: Tensor, scales: Tensor | None) -> Tensor:
        # With `save_for_backward`, activation checkpointing would repeat a layer's last product, which no gradient needs.
        ctx.values = values
        ctx.scales = scales
        return _product(input, values, scales)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None, None]:
        compute = _opaque_input_gradient if torch.compiler.is_compiling() else _input_gradient
        return compute(grads[0], ctx.values, ctx.scales), None, None
