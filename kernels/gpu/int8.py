"""The int8 matmul of kernels/int8.py in two kernels: one rotates and quantizes rows, and one multiplies and rescales.

With torch's `_int_mm`, the int32 sums would be written and read again, which takes most of what int8 saves.
"""

import torch
import triton
import triton.language as tl
from torch import Tensor

from kernels.gpu.norm import num_warps
from kernels.int8 import BLOCK, LARGEST, MIN_PEAK

TILES = {"ROWS": 128, "COLUMNS": 256, "INNER": 128, "num_warps": 8, "num_stages": 3}
_SMALL_TILES = {"ROWS": 128, "COLUMNS": 128, "INNER": 64, "num_warps": 4, "num_stages": 3}
"""Only Hopper and Blackwell servers have enough shared memory for the large ones."""
_TILES_PER_BAND = 8
"""Programs take the tiles of this many rows column by column, so that their inputs stay in the cache."""


@triton.jit
def _quantize(
    x, values, scales, width, BLOCKS: tl.constexpr, BLOCK: tl.constexpr, LARGEST: tl.constexpr, MIN_PEAK: tl.constexpr
):
    within = tl.arange(0, BLOCK)
    columns = tl.arange(0, BLOCKS)[:, None] * BLOCK + within
    places = tl.program_id(0).to(tl.int64) * width + columns
    bits = within[:, None] & within
    is_negative = 0x6996 >> ((bits ^ bits >> 4) & 15) & 1  # the parity of the bits
    hadamard = tl.where(is_negative == 1, -(BLOCK**-0.5), BLOCK**-0.5).to(x.dtype.element_ty)
    row = tl.dot(tl.load(x + places, columns < width, 0.0), hadamard)
    peak = tl.max(tl.where(row == row, tl.abs(row), float("inf")))  # the maximum would skip a NaN
    scale = tl.maximum(peak, MIN_PEAK) / LARGEST
    tl.store(scales + tl.program_id(0), scale)
    tl.store(values + places, tl.floor(row * (1 / scale) + 0.5).to(tl.int8), columns < width)


@triton.jit(do_not_specialize=["num_rows"])
def _matmul(
    a, a_scales, b, b_scales, addend, product, num_rows, num_columns, width, IS_RAGGED: tl.constexpr,
    BAND: tl.constexpr, ROWS: tl.constexpr, COLUMNS: tl.constexpr, INNER: tl.constexpr,
):  # fmt: skip
    in_band = BAND * tl.cdiv(num_columns, COLUMNS)
    top = tl.program_id(0) // in_band * BAND
    height = tl.minimum(tl.cdiv(num_rows, ROWS) - top, BAND)
    rows = (top + tl.program_id(0) % in_band % height) * ROWS + tl.arange(0, ROWS)
    columns = tl.program_id(0) % in_band // height * COLUMNS + tl.arange(0, COLUMNS)
    inner = tl.arange(0, INNER)
    left = a + (rows % num_rows).to(tl.int64)[:, None] * width + inner[None, :]
    right = b + (columns % num_columns).to(tl.int64)[None, :] * width + inner[:, None]
    sums = tl.zeros([ROWS, COLUMNS], tl.int32)
    for first in range(0, width, INNER):
        if IS_RAGGED:
            inside = inner < width - first
            sums = tl.dot(
                tl.load(left, inside[None, :], 0), tl.load(right, inside[:, None], 0), sums, out_dtype=tl.int32
            )
        else:
            sums = tl.dot(tl.load(left), tl.load(right), sums, out_dtype=tl.int32)
        left += INNER
        right += INNER
    result = sums.to(tl.float32) * tl.load(a_scales + rows % num_rows)[:, None]
    result *= tl.load(b_scales + columns % num_columns)[None, :]
    places = rows.to(tl.int64)[:, None] * num_columns + columns[None, :]
    is_stored = (rows < num_rows)[:, None] & (columns < num_columns)[None, :]
    if addend is not None:
        result += tl.load(addend + places, is_stored).to(tl.float32)
    tl.store(product + places, result, is_stored)


def quantize(x: Tensor) -> tuple[Tensor, Tensor]:
    values = x.new_empty(x.shape, dtype=torch.int8)
    scales = x.new_empty(len(x), dtype=torch.float32)
    num_blocks = max(triton.next_power_of_2(x.shape[1] // BLOCK), 16)  # tensor cores need 16 rows
    _quantize[(len(x),)](
        x.contiguous(), values, scales, x.shape[1], num_blocks, BLOCK, LARGEST, MIN_PEAK,
        num_warps=num_warps(num_blocks * BLOCK // 2),
    )  # fmt: skip
    return values, scales


def scaled_matmul(
    a: Tensor, a_scales: Tensor, b: Tensor, b_scales: Tensor, addend: Tensor | None, dtype: torch.dtype
) -> Tensor:
    product = a.new_empty(len(a), len(b), dtype=dtype)
    tiles = TILES if torch.cuda.get_device_capability(a.device)[0] in (9, 10) else _SMALL_TILES
    _matmul[(triton.cdiv(len(a), tiles["ROWS"]) * triton.cdiv(len(b), tiles["COLUMNS"]),)](
        a.contiguous(), a_scales, b.contiguous(), b_scales, None if addend is None else addend.contiguous(), product,
        len(a), len(b), a.shape[1], a.shape[1] % tiles["INNER"] > 0, _TILES_PER_BAND, **tiles,
    )  # fmt: skip
    return product
