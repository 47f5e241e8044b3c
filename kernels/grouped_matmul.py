"""Multiplies each row with the frozen matrix of its expert, for all experts in one call.

The reference reads where each expert's rows end, so it waits for a GPU. torch's `grouped_mm` waits too on consumer GPUs, and
takes no weights of 4 bits. All experts write into one tensor, because many small ones would fragment a CPU's heap.

S rows, E experts.
"""

import itertools
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from kernels.blockwise import MXFP4_BLOCK, NF4_BLOCK
from kernels.frozen_matrix import FrozenMatrix, matmul, matmul_transposed
from kernels.operation import HALVES, Operation, has_tensor_cores, in_triton, is_nvidia, random_like
from kernels.threads import in_threads

GPU_CHUNK_VALUES = 1 << 26
"""The reference converts consecutive experts together, up to this many values. A call for each would keep a GPU waiting."""
_EXAMPLE_WIDTH = 192


def _grouped_matmul(rows: Tensor, ends: Tensor, values: Tensor, scales: Tensor | None, is_inner_first: bool) -> Tensor:
    """The products [S, out] of `rows` [S, in], which are sorted by their experts. There is no autograd.

    Args:
        ends: int64 [E], the row after the last one of each expert.
        values, scales: a `FrozenMatrix` that is stored as [E, out, in], or as [E, in, out] if `is_inner_first`.
    """
    matrices = FrozenMatrix(values, scales)
    product = _empty_product(rows, ends, values, scales, is_inner_first)
    spans = rows_of_experts(ends)
    if rows.is_cpu:
        multiply = matmul if is_inner_first else matmul_transposed

        @torch.no_grad()  # in each thread
        def compute(number: int) -> None:
            product[spans[number]] = multiply(rows[spans[number]], *matrices.expert(number))

        # Each thread takes whole experts, so that a converted matrix is still in its cache for the matmul.
        in_threads(compute, [*spans], max_workers=len(spans))
        return product
    for numbers in _consecutive(spans, max_size=max(1, GPU_CHUNK_VALUES // matrices.shape[1:].numel())):
        converted = matrices.part(numbers[0], numbers[-1] + 1).dequantize(rows.dtype)
        for number, matrix in zip(
            numbers, converted if is_inner_first != matrices.is_mxfp4 else converted.mT, strict=True
        ):
            torch.mm(rows[spans[number]], matrix, out=product[spans[number]])
        del converted, matrix  # before the next ones need as much memory
    return product


def rows_of_experts(ends: Tensor) -> dict[int, slice]:
    """The rows of each expert that has any, by its number. This waits for a GPU."""
    spans = itertools.pairwise([0, *ends.tolist()])
    return {number: slice(start, end) for number, (start, end) in enumerate(spans) if start < end}


def _consecutive(numbers: dict[int, slice], *, max_size: int) -> Iterator[list[int]]:
    """Divide rising numbers into lists without gaps."""
    for _, pairs in itertools.groupby(enumerate(numbers), key=lambda pair: (pair[1] - pair[0], pair[1] // max_size)):
        yield [number for _, number in pairs]


def _empty_product(rows: Tensor, ends: Tensor, values: Tensor, scales: Tensor | None, is_inner_first: bool) -> Tensor:
    return rows.new_empty(rows.shape[0], FrozenMatrix(values, scales).width() if is_inner_first else values.shape[1])


def _example(
    rows: Tensor, ends: Tensor, values: Tensor, scales: Tensor | None, is_inner_first: bool
) -> tuple[Any, ...]:
    ends = torch.tensor([150, 150, 151, 200])
    shape = len(ends), _EXAMPLE_WIDTH, _EXAMPLE_WIDTH
    rows = random_like(rows.detach(), int(ends[-1]), _EXAMPLE_WIDTH)
    if scales is None:
        return rows, ends, random_like(values, *shape, seed=1), None, is_inner_first
    generator = torch.Generator().manual_seed(0)
    codes = torch.randint(256, shape, generator=generator, dtype=torch.uint8)[..., ::2].contiguous()
    block = NF4_BLOCK if scales.is_floating_point() else MXFP4_BLOCK
    factors = torch.rand(2 * codes.numel() // block, generator=generator)
    return rows, ends, codes, factors if scales.is_floating_point() else (120 + 8 * factors).byte(), is_inner_first


def _takes(rows: Tensor, ends: Tensor, values: Tensor, scales: Tensor | None, is_inner_first: bool) -> bool:
    has_whole_blocks = values.dtype == torch.uint8 and 2 * values.shape[2] % NF4_BLOCK == 0
    return (
        rows.dtype in HALVES
        and has_tensor_cores(rows.device)
        and (scales is None or (has_whole_blocks and is_nvidia(rows)))
    )


grouped_matmul = Operation(
    _grouped_matmul,
    _example,
    in_triton("grouped_matmul.grouped_matmul", _takes, depends_on_widths=False),
    empty_result=_empty_product,
)
