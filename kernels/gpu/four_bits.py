"""Decodes NF4 and MXFP4 (kernels/blockwise.py): as a kernel of its own, and inside the grouped matmul.

The 16 levels are in registers, in fp16, and NVIDIA's instruction `prmt` looks up four bytes of them at once. Triton would
send a lookup in memory through shared memory, value by value. So these kernels are only for NVIDIA's GPUs.
"""

from collections.abc import Sequence

import numpy as np
import torch
import triton
import triton.language as tl
from torch import Tensor

from kernels.blockwise import MXFP4_LEVELS, NF4_BLOCK, NF4_LEVELS

_BLOCKS_PER_PROGRAM = 64


def _lookup(levels: Sequence[float]) -> tl.constexpr:
    """PTX for four codes in $4. It puts the levels of their upper halves into $0 and $1, and the others into $2 and $3."""
    tables = (
        np.array(levels, dtype="<f2").view(np.uint8).reshape(-1, 2).T.copy().view("<u4")
    )  # low bytes, and high bytes
    lines = [".reg .b32 x, index, choice, first, second, byte0, byte1", "mov.b32 x, $4"]
    for half in range(2):
        lines += ["and.b32 index, x, 0x7777", "shr.b32 choice, x, 1", "lop3.b32 choice, choice, 0x4444, 0x3210, 0xEA"]
        for byte, table in enumerate(tables):
            lines += [
                f"prmt.b32 first, {table[0]}, {table[1]}, index",
                f"prmt.b32 second, {table[2]}, {table[3]}, index",
            ]
            lines += [f"prmt.b32 byte{byte}, first, second, choice"]
        lines += [f"prmt.b32 ${half}, byte0, byte1, 0x7351", f"prmt.b32 ${2 + half}, byte0, byte1, 0x6240"]
        lines += ["shr.b32 x, x, 16"]
    return tl.constexpr("{" + "".join(f"{line};" for line in lines) + "}")


_NF4, _MXFP4 = _lookup(NF4_LEVELS), _lookup(MXFP4_LEVELS)


@triton.jit
def decode(codes, scales, blocks, inside, BLOCK: tl.constexpr):
    """The values [R, C · BLOCK] of the `blocks` [R, C], in fp32. Blocks of 64 values are NF4, and those of 32 are MXFP4."""
    pairs = tl.load(codes + blocks[:, :, None] * (BLOCK // 2) + tl.arange(0, BLOCK // 2), inside[:, :, None], 0)
    factors = tl.load(scales + blocks, inside, 0).to(tl.float32)[:, :, None]
    if BLOCK == 64:
        first, second = tl.inline_asm_elementwise(_NF4, "=r,=r,=r,=r,r", [pairs], (tl.float16, tl.float16), True, 4)
    else:
        second, first = tl.inline_asm_elementwise(_MXFP4, "=r,=r,=r,=r,r", [pairs], (tl.float16, tl.float16), True, 4)
        factors = tl.exp2(factors - 127)
    values = tl.join(first.to(tl.float32) * factors, second.to(tl.float32) * factors)
    return values.reshape(blocks.shape[0], blocks.shape[1] * BLOCK)


@triton.jit(do_not_specialize=["num_blocks"])
def _dequantize(codes, scales, values, num_blocks, BLOCK: tl.constexpr, BLOCKS: tl.constexpr):
    blocks = tl.program_id(0).to(tl.int64) * BLOCKS + tl.arange(0, BLOCKS)[:, None]
    decoded = decode(codes, scales, blocks, blocks < num_blocks, BLOCK)
    tl.store(values + blocks * BLOCK + tl.arange(0, BLOCK), decoded, blocks < num_blocks)


def dequantize_nf4(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    values = scales.new_empty(len(scales), NF4_BLOCK, dtype=dtype)
    grid = (triton.cdiv(len(scales), _BLOCKS_PER_PROGRAM),)
    _dequantize[grid](codes, scales, values, len(scales), NF4_BLOCK, _BLOCKS_PER_PROGRAM)
    return values
