"""Block-wise formats: NF4 and MXFP4 for frozen weights, and 8 bits for an optimizer's state.

Before their first use on a device, the kernels of bitsandbytes are compared with plain torch on the CPU. If one is missing or
wrong, plain torch computes on that device too. Every use goes through this module, so no command can skip the comparison.
Its result is not saved, because a new driver or library may change it. bitsandbytes has no kernel for MXFP4.
"""

import functools
import logging
import threading
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

logger = logging.getLogger(__name__)

NF4_BLOCK, MXFP4_BLOCK, STATE_BLOCK = 64, 32, 256
"""This many values share a scale."""
NF4_LEVELS = (
    -1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453, -0.28444138169288635, -0.18477343022823334,
    -0.09105003625154495, 0.0, 0.07958029955625534, 0.16093020141124725, 0.24611230194568634, 0.33791524171829224,
    0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0,
)  # fmt: skip
_MXFP4_LEVELS = 0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0, -0.0, -0.5, -1.0, -1.5, -2.0, -3.0, -4.0, -6.0
_MXFP4_BIAS = 127
_CHUNK_BLOCKS = 1 << 15
"""Plain torch needs several temporary arrays, for which a whole matrix would leave no room."""

_works_on: dict[torch.device, bool] = {}
_checking = threading.Lock()


def dequantize_nf4(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    """The values [blocks, NF4_BLOCK] of uint8 `codes`, which have two indices each, and fp32 `scales` [blocks]."""
    return (_native_nf4 if has_bitsandbytes(codes.device) else plain_nf4)(codes, scales, dtype)


def plain_nf4(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    """`dequantize_nf4` without bitsandbytes."""
    levels = torch.tensor(NF4_LEVELS, device=codes.device)
    pairs = torch.cartesian_prod(levels, levels)
    values = scales.new_empty(len(scales), NF4_BLOCK, dtype=dtype)
    size = len(scales) if torch.compiler.is_compiling() else _CHUNK_BLOCKS
    for start in range(0, len(scales), size):
        chunk = slice(start, start + size)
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
    levels = torch.tensor(_MXFP4_LEVELS, dtype=torch.bfloat16)
    return torch.cartesian_prod(levels, levels).flip(1).view(torch.int32).flatten().to(device)


def quantize_8bit(values: Tensor, levels: Tensor) -> tuple[Tensor, Tensor]:
    """For an fp32 vector, the uint8 indices of the nearest `levels`, and the scale of each block."""
    if has_bitsandbytes(values.device):
        codes, scales = _operators().quantize_blockwise(values, levels, STATE_BLOCK)
        return codes, scales
    blocks = F.pad(values, (0, -len(values) % STATE_BLOCK)).view(-1, STATE_BLOCK)
    scales = blocks.abs().amax(dim=1)
    blocks /= scales.clamp(min=torch.finfo(torch.float32).tiny)[:, None]
    return torch.bucketize(
        blocks.view(-1)[: len(values)], (levels[:-1] + levels[1:]) / 2, out_int32=True
    ).byte(), scales


def dequantize_8bit(codes: Tensor, scales: Tensor, levels: Tensor) -> Tensor:
    """The inverse of `quantize_8bit`."""
    return (_native_8bit if has_bitsandbytes(codes.device) else _plain_8bit)(codes, scales, levels)


def dynamic_levels(*, is_signed: bool) -> Tensor:
    """The 256 levels of arXiv 2110.02861, in order. Each power of ten has twice as many as the one below it."""
    edges = (torch.linspace(0.1, 1, 2 ** (power + (not is_signed)) + 1) for power in range(7))
    levels = torch.cat([10.0 ** (power - 6) * (edge[:-1] + edge[1:]) / 2 for power, edge in enumerate(edges)])
    return torch.cat([levels, *[-levels] * is_signed, torch.tensor([0.0, 1.0])]).sort().values


def has_bitsandbytes(device: torch.device) -> bool:
    """Whether its kernels are correct on this device. The first call outside compiled code tries them, and may warn."""
    if not torch.compiler.is_compiling():
        with _checking:
            if device not in _works_on:
                if problem := _problem(device):
                    logger.warning("bitsandbytes fails on %s (%s), so slower code replaces it", device, problem)
                _works_on[device] = not problem
    return _works_on.get(device, False)


def _problem(device: torch.device) -> str:
    try:
        for found, expected, tolerance in _samples(device):
            if not ((found - expected.to(device)).abs() <= tolerance).all():
                return "its results are wrong"
    except Exception as error:  # a missing or broken library raises many kinds
        if isinstance(error, torch.OutOfMemoryError | MemoryError) or "out of memory" in str(error):
            raise
        return str(error).strip().partition("\n")[0] or type(error).__name__
    return ""


def _samples(device: torch.device) -> Iterator[tuple[Tensor, Tensor, float]]:
    """For each kernel, a result between −1 and 1, the expected one, and the difference that rounding explains."""
    random = functools.partial(torch.rand, generator=torch.Generator().manual_seed(0))
    scales = random(129)
    codes = (256 * random(len(scales) * NF4_BLOCK // 2)).byte()
    expected = plain_nf4(codes, scales, torch.float32)
    for dtype in (torch.float32, torch.float16, torch.bfloat16):
        yield _native_nf4(codes.to(device), scales.to(device), dtype), expected, 2 * torch.finfo(dtype).eps
    for values in (expected.flatten(), expected.flatten().abs()):
        levels = dynamic_levels(is_signed=bool(values.min() < 0)).to(device)
        codes, scales = _operators().quantize_blockwise(values.to(device), levels, STATE_BLOCK)
        yield _plain_8bit(codes, scales, levels), values, 0.02
        yield _native_8bit(codes, scales, levels), values, 0.02


def _operators() -> Any:
    """The public functions of bitsandbytes need an object with the device and dtype, which compiled code cannot change."""
    import bitsandbytes  # noqa: F401  # registers the operators, and takes seconds

    return torch.ops.bitsandbytes


def _native_nf4(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    shape = len(scales), NF4_BLOCK  # version 0.50 decodes rows that are shorter than a block wrongly on CPUs
    values: Tensor = _operators().dequantize_4bit(codes.view(-1, 1), scales, NF4_BLOCK, "nf4", shape, dtype)
    return values


def _native_8bit(codes: Tensor, scales: Tensor, levels: Tensor) -> Tensor:
    values: Tensor = _operators().dequantize_blockwise(codes, scales, levels, STATE_BLOCK, torch.float32)
    return values


def _plain_8bit(codes: Tensor, scales: Tensor, levels: Tensor) -> Tensor:
    return levels.index_select(0, codes.int()).mul_(scales.repeat_interleave(STATE_BLOCK)[: len(codes)])
