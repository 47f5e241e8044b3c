"""`grouped_matmul` (kernels/grouped_matmul.py) in one kernel, which finds each expert's rows on the GPU.

Weights of 4 bits are decoded in registers, so the converted matrices are never written. The kernel computes the transposed
product, because tensor cores can take only their left operand from registers.
"""

import triton
import triton.language as tl
from torch import Tensor

from kernels.blockwise import MXFP4_BLOCK, NF4_BLOCK
from kernels.gpu.four_bits import decode

TILES = {"ROWS": 64, "OUT": 128, "INNER": 64, "num_warps": 4, "num_stages": 3}


@triton.jit
def _stored_tile(
    values, scales, expert, top, left,
    height, width, ROWS: tl.constexpr, COLUMNS: tl.constexpr, BLOCK: tl.constexpr,
):  # fmt: skip
    """A tile [ROWS, COLUMNS] of an expert's stored matrix [height, width]. Floats have blocks of one value."""
    rows = top + tl.arange(0, ROWS)[:, None]
    columns = left // BLOCK + tl.arange(0, COLUMNS // BLOCK)[None, :]
    inside = (rows < height) & (columns < width // BLOCK)
    first = expert.to(tl.int64) * (height * width // BLOCK)
    blocks = rows * (width // BLOCK) + columns
    if BLOCK == 1:
        tile = tl.load(values + first + blocks, inside, 0.0)
    else:
        tile = decode(values + first * (BLOCK // 2), scales + first, blocks, inside, BLOCK)
    return tile


@triton.jit(do_not_specialize=["num_experts"])
def _grouped_matmul(
    rows, ends, values, scales, product,
    num_experts, in_width, out_width, MAX_EXPERTS: tl.constexpr,
    IS_INNER_FIRST: tl.constexpr, BLOCK: tl.constexpr, ROWS: tl.constexpr, OUT: tl.constexpr, INNER: tl.constexpr,
):  # fmt: skip
    across = tl.cdiv(out_width, OUT)
    tile = tl.program_id(0) // across
    left = tl.program_id(0) % across * OUT
    numbers = tl.arange(0, MAX_EXPERTS)
    all_ends = tl.load(ends + numbers, numbers < num_experts, 0).to(tl.int32)
    all_starts = tl.load(ends + numbers - 1, (numbers > 0) & (numbers < num_experts), 0).to(tl.int32)
    num_tiles = tl.cdiv(all_ends - all_starts, ROWS)
    is_earlier = tl.cumsum(num_tiles, 0) <= tile
    expert = tl.sum(is_earlier.to(tl.int32))
    if expert < num_experts:
        start = tl.sum(tl.where(numbers == expert, all_starts, 0))
        own = start + (tile - tl.sum(tl.where(is_earlier, num_tiles, 0))) * ROWS + tl.arange(0, ROWS)
        is_own = (own < tl.sum(tl.where(numbers == expert, all_ends, 0)))[:, None]
        own = own.to(tl.int64)[:, None]
        total = tl.zeros([OUT, ROWS], tl.float32)
        for first in range(0, in_width, INNER):
            inner = first + tl.arange(0, INNER)[None, :]
            x = tl.load(rows + own * in_width + inner, is_own & (inner < in_width), 0.0)
            if IS_INNER_FIRST:
                weights = _stored_tile(values, scales, expert, first, left, in_width, out_width, INNER, OUT, BLOCK)
                weights = weights.to(x.dtype).T
            else:
                weights = _stored_tile(values, scales, expert, left, first, out_width, in_width, OUT, INNER, BLOCK)
                weights = weights.to(x.dtype)
            total = tl.dot(weights, x.T, total)
        columns = left + tl.arange(0, OUT)[None, :]
        tl.store(product + own * out_width + columns, total.T, is_own & (columns < out_width))


def grouped_matmul(rows: Tensor, ends: Tensor, values: Tensor, scales: Tensor | None, is_inner_first: bool) -> Tensor:
    is_mxfp4 = scales is not None and not scales.is_floating_point()
    block = 1 if scales is None else MXFP4_BLOCK if is_mxfp4 else NF4_BLOCK
    out_width = values.shape[2] * (1 if scales is None else 2) if is_inner_first else values.shape[1]
    product = rows.new_empty(len(rows), out_width)
    max_tiles = len(rows) // TILES["ROWS"] + len(ends)  # each expert's last tile may be partly empty
    _grouped_matmul[(max_tiles * triton.cdiv(out_width, TILES["OUT"]),)](
        rows.contiguous(), ends, values.contiguous(), scales, product,
        len(ends), rows.shape[1], out_width, max(triton.next_power_of_2(len(ends)), 256), is_inner_first, block, **TILES,
    )  # fmt: skip
    return product
