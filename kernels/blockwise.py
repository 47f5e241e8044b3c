"""Block-wise formats: NF4 and MXFP4 for frozen weights, and 8 bits for an optimizer's state.

bitsandbytes has no kernel for MXFP4.
"""

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from kernels.checks import is_capturing
from kernels.operation import HALVES, Operation, Version, in_triton, is_nvidia

NF4_BLOCK, MXFP4_BLOCK, STATE_BLOCK = 64, 32, 256
"""This many values share a scale."""
NF4_LEVELS = (
    -1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453, -0.28444138169288635, -0.18477343022823334,
    -0.09105003625154495, 0.0, 0.07958029955625534, 0.16093020141124725, 0.24611230194568634, 0.33791524171829224,
    0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0,
)  # fmt: skip
MXFP4_LEVELS = 0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0, -0.0, -0.5, -1.0, -1.5, -2.0, -3.0, -4.0, -6.0
_MXFP4_BIAS = 127
_CHUNK_BLOCKS = 1 << 15
"""Plain torch needs several temporary arrays, for which a whole matrix would leave no room."""


@functools.cache
def _nf4_pairs(device: torch.device) -> Tensor:
    """For each code, its two levels. They are copied only once, because a graph cannot capture that."""
    levels = torch.tensor(NF4_LEVELS)
    return torch.cartesian_prod(levels, levels).to(device)


def _dequantize_nf4(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    """The values [blocks, NF4_BLOCK] of uint8 `codes`, which have two indices each, and fp32 `scales` [blocks]."""
    pairs = _nf4_pairs(codes.device)
    values = scales.new_empty(len(scales), NF4_BLOCK, dtype=dtype)
    for start in range(0, len(scales), _CHUNK_BLOCKS):
        chunk = slice(start, start + _CHUNK_BLOCKS)
        values[chunk] = F.embedding(codes.view(len(scales), -1)[chunk].int(), pairs).flatten(1) * scales[chunk, None]
    return values


def dequantize_mxfp4(codes: Tensor, exponents: Tensor, dtype: torch.dtype) -> Tensor:
    """The values [blocks, MXFP4_BLOCK] of uint8 `codes` and `exponents` [blocks] (OCP Microscaling Formats 1.0).

    Each code has two indices, of which the first is in the lower four bits. All values are exact in bf16 and fp32.
    """
    pairs = _mxfp4_pairs(codes.device)
    values = exponents.new_empty(len(exponents), MXFP4_BLOCK, dtype=dtype)
    size = _CHUNK_BLOCKS if codes.is_cpu else 16 * _CHUNK_BLOCKS
    for start in range(0, len(exponents), size):
        chunk = slice(start, start + size)
        levels = pairs.index_select(0, codes.view(len(exponents), -1)[chunk].flatten().int()).view(torch.bfloat16)
        factors = (exponents[chunk, None].float() - _MXFP4_BIAS).exp2().bfloat16()
        values[chunk] = levels.view(-1, MXFP4_BLOCK).mul_(factors)
    return values


@functools.cache
def _mxfp4_pairs(device: torch.device) -> Tensor:
    """For each code, its two levels in bf16 as one int32. Those are looked up much faster than rows."""
    levels = torch.tensor(MXFP4_LEVELS, dtype=torch.bfloat16)
    return torch.cartesian_prod(levels, levels).flip(1).view(torch.int32).flatten().to(device)


def _quantize_8bit(values: Tensor, levels: Tensor) -> tuple[Tensor, Tensor]:
    """For an fp32 vector, the uint8 indices of the nearest `levels`, and the scale of each block."""
    blocks = F.pad(values, (0, -len(values) % STATE_BLOCK)).view(-1, STATE_BLOCK)
    scales = blocks.abs().amax(dim=1)
    blocks /= scales.clamp(min=torch.finfo(torch.float32).tiny)[:, None]
    return torch.bucketize(
        blocks.view(-1)[: len(values)], (levels[:-1] + levels[1:]) / 2, out_int32=True
    ).byte(), scales


def _dequantize_8bit(codes: Tensor, scales: Tensor, levels: Tensor) -> Tensor:
    """The inverse of `quantize_8bit`."""
    return levels.index_select(0, codes.int()).mul_(scales.repeat_interleave(STATE_BLOCK)[: len(codes)])


def dynamic_levels(*, is_signed: bool) -> Tensor:
    """The 256 levels of arXiv 2110.02861, in order. Each power of ten has twice as many as the one below it."""
    edges = (torch.linspace(0.1, 1, 2 ** (power + (not is_signed)) + 1) for power in range(7))
    levels = torch.cat([10.0 ** (power - 6) * (edge[:-1] + edge[1:]) / 2 for power, edge in enumerate(edges)])
    return torch.cat([levels, *[-levels] * is_signed, torch.tensor([0.0, 1.0])]).sort().values


def _operators() -> Any:
    """The public functions of bitsandbytes need an object with the device and dtype, which compiled code cannot change."""
    import bitsandbytes  # noqa: F401  # registers the operators, and takes seconds

    return torch.ops.bitsandbytes


def _native_nf4(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    shape = len(scales), NF4_BLOCK  # version 0.50 decodes rows that are shorter than a block wrongly on CPUs
    values: Tensor = _operators().dequantize_4bit(codes.view(-1, 1), scales, NF4_BLOCK, "nf4", shape, dtype)
    return values


def _random_codes(num_codes: int, num_scales: int) -> tuple[Tensor, Tensor]:
    random = functools.partial(torch.rand, generator=torch.Generator().manual_seed(0))
    return (256 * random(num_codes)).byte(), random(num_scales)


def _nf4_example(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> tuple[Any, ...]:
    return *_random_codes(129 * NF4_BLOCK // 2, 129), dtype


def _codes_example(codes: Tensor, scales: Tensor, levels: Tensor) -> tuple[Tensor, ...]:
    return *_random_codes(32 * STATE_BLOCK + 64, 33), levels.cpu()


def _values_example(values: Tensor, levels: Tensor) -> tuple[Tensor, ...]:
    return _dequantize_8bit(*_codes_example(values, values, levels)), levels.cpu()


def _of_bitsandbytes(function: Callable[..., Any]) -> Version:
    return Version("bitsandbytes", function, lambda *arguments: True)


dequantize_nf4 = Operation(
    _dequantize_nf4,
    _nf4_example,
    in_triton(
        "four_bits.dequantize_nf4",
        lambda codes, _, dtype: dtype in HALVES and is_nvidia(codes),
        depends_on_widths=False,
    ),
    _of_bitsandbytes(_native_nf4),
)
quantize_8bit = Operation(
    _quantize_8bit,
    _values_example,
    Version(
        "bitsandbytes",
        lambda values, levels: _operators().quantize_blockwise(values, levels, STATE_BLOCK),
        lambda values, levels: not is_capturing(values.device),  # it uses the default stream, so a graph would lack it
    ),
)
dequantize_8bit = Operation(
    _dequantize_8bit,
    _codes_example,
    _of_bitsandbytes(lambda *arguments: _operators().dequantize_blockwise(*arguments, STATE_BLOCK, torch.float32)),
)
