"""A matrix that is not trained, and matmuls with it.

It has 16 bits per value, or 4: NF4 of QLoRA (arXiv 2305.14314), or MXFP4 as in gpt-oss. For a
matmul in another dtype it is converted, and the result is then discarded. A CPU converts it in chunks
of a few rows, which stay in its cache. For a few tokens, an x86 CPU converts 16 bits inside the matmul.

The result of a matmul is allocated before the first chunk. Small results between the chunks would fragment
glibc's heap, which would then grow by the size of the whole converted matrix.
"""

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from kernels import int8
from kernels.blockwise import NF4_BLOCK, dequantize_mxfp4, dequantize_nf4
from kernels.float_matmul import few_rows_linear, has_few_rows_kernel, linear
from kernels.operation import opaque

NF4_BYTES = 0.5 + 4 / NF4_BLOCK
"""Bytes per value, with the scales. MXFP4 needs 6 % less."""
SCALES_SUFFIX = "_scales"
CHUNK_VALUES = 1 << 21
_GENERATION_CHUNK_VALUES = 1 << 18
"""Converting a matrix takes longer than its matmul with one token, unless the chunks fit into the second-level cache."""


class FrozenMatrix(NamedTuple):
    """A matrix [out, in], or one for each expert [experts, out, in]. The dtypes tell how it is stored:

    floats   values [..., out, in]             no scales
    NF4      uint8 values [..., out, in / 2]   one fp32 scale per NF4_BLOCK; both have the bytes of bitsandbytes
    MXFP4    uint8 values [..., in, out / 2]   one uint8 exponent per MXFP4_BLOCK; transposed, as gpt-oss is published
    int8     int8 values [..., out, in]        one fp32 scale per row (kernels/int8.py); only for matmuls, and never stored

    The scales are a vector. A model keeps them in a buffer that has the weight's name and SCALES_SUFFIX.
    """

    values: Tensor
    scales: Tensor | None = None

    @classmethod
    def named(cls, model: nn.Module, name: str) -> FrozenMatrix:
        """The weight of a model with this name."""
        owner, _, own_name = name.rpartition(".")
        return cls(model.get_parameter(name), getattr(model.get_submodule(owner), own_name + SCALES_SUFFIX, None))

    def assign(self, model: nn.Module, name: str) -> None:
        """Replace the weight of a model with this name."""
        owner, _, own_name = name.rpartition(".")
        module = model.get_submodule(owner)
        module.register_parameter(own_name, nn.Parameter(self.values, requires_grad=False))
        module.register_buffer(own_name + SCALES_SUFFIX, self.scales, persistent=False)

    @property
    def is_mxfp4(self) -> bool:
        return self.scales is not None and self.scales.dtype == torch.uint8

    @property
    def shape(self) -> torch.Size:
        """The shape of the weight when it is not quantized."""
        sizes = self.values.shape[-2], self.width()
        return torch.Size((*self.values.shape[:-2], *(sizes[::-1] if self.is_mxfp4 else sizes)))

    def width(self) -> int:
        """The number of weights in a row of `values`."""
        return self.values.shape[-1] * (2 if self.values.dtype == torch.uint8 else 1)

    def dequantize(self, dtype: torch.dtype) -> Tensor:
        """The weight in a float dtype."""
        stored = _dequantize(self.values, self.scales, dtype)
        return stored.mT if self.is_mxfp4 else stored

    def part(self, start: int, end: int) -> FrozenMatrix:
        """A view of `values[start:end]` with their scales. It must not cut a block."""
        scales = self.scales
        if scales is not None:
            scales = scales[start * len(scales) // len(self.values) : end * len(scales) // len(self.values)]
        return FrozenMatrix(self.values[start:end], scales)

    def expert(self, number: int) -> FrozenMatrix:
        """A view of one expert's matrix."""
        return FrozenMatrix(self.values[number], self.part(number, number + 1).scales)

    def chunks(self, num_values: int = CHUNK_VALUES) -> Iterator[FrozenMatrix]:
        """Views of consecutive rows of one matrix, with about this many values each."""
        step = NF4_BLOCK * max(1, num_values // (NF4_BLOCK * self.width()))  # no block is cut
        return (self.part(start, start + step) for start in range(0, len(self.values), step))


def fits_nf4(shape: torch.Size) -> bool:
    """Whether a weight of this shape can be stored in NF4. No byte has two rows, and no block has two experts."""
    return shape[-1] % 2 == 0 and shape[-2:].numel() % NF4_BLOCK == 0


def are_adjacent(matrices: Sequence[FrozenMatrix]) -> bool:
    """Whether each matrix has the format of the one before it, and begins in memory where that ends."""
    return all(all(map(_is_followed_by, *pair, strict=True)) for pair in itertools.pairwise(matrices))


def _is_followed_by(tensor: Tensor | None, other: Tensor | None) -> bool:
    if tensor is None or other is None:
        return tensor is other
    is_next = other.storage_offset() == tensor.storage_offset() + tensor.numel() and tensor.dtype == other.dtype
    return bool(is_next) and tensor.untyped_storage() is other.untyped_storage() and tensor.is_contiguous()


def as_one(matrices: Sequence[FrozenMatrix]) -> FrozenMatrix:
    """A view with the rows of matrices that `are_adjacent`."""
    if len(matrices) == 1:
        return matrices[0]
    values, scales = matrices[0]
    num_rows = sum(len(matrix.values) for matrix in matrices)
    return FrozenMatrix(
        values.as_strided((num_rows, values.shape[1]), values.stride()),
        None if scales is None else scales.as_strided([len(scales) * num_rows // len(values)], [1]),
    )


def _dequantize(values: Tensor, scales: Tensor | None, dtype: torch.dtype) -> Tensor:
    if scales is None:
        return values.to(dtype)
    dequantize = dequantize_mxfp4 if scales.dtype == torch.uint8 else dequantize_nf4
    return dequantize(values, scales, dtype).view(*values.shape[:-1], -1)


def _is_converted_in_chunks(values: Tensor, other: Tensor) -> bool:
    is_ready = values.dtype == other.dtype and values.device == other.device
    return values.is_cpu and not is_ready


def _is_one_token(input: Tensor) -> bool:
    return input.numel() == input.shape[-1]


def _converted_chunks(matrix: FrozenMatrix, other: Tensor) -> Iterator[tuple[slice, Tensor]]:
    """Consecutive rows with the dtype and the device of `other`. Each chunk may overwrite the one before it."""
    buffer = None
    start = 0
    for chunk in matrix.chunks(_GENERATION_CHUNK_VALUES if _is_one_token(other) else CHUNK_VALUES):
        rows = slice(start, start := start + len(chunk.values))
        if not other.is_cpu:
            yield rows, _dequantize(chunk.values.to(other.device), chunk.scales, other.dtype)
        elif chunk.scales is None:
            buffer = other.new_empty(chunk.values.shape) if buffer is None else buffer
            yield rows, buffer[: len(chunk.values)].copy_(chunk.values)
        else:
            yield rows, _dequantize(*chunk, other.dtype)


def matmul_transposed(
    input: Tensor, values: Tensor, scales: Tensor | None = None, addend: Tensor | None = None
) -> Tensor:
    """`input` [..., in] times the transpose of a `FrozenMatrix`, in the dtype of `input` and without autograd.

    `addend` [..., out] is added before the product is rounded, and may be overwritten.
    """
    if values.dtype == torch.int8 and scales is not None:
        return int8.matmul_transposed(
            int8.quantize(input), int8.Int8Matrix(values, scales), dtype=input.dtype, addend=addend
        )
    if has_few_rows_kernel(input, values):
        return few_rows_linear(input, values, addend)
    if not _is_converted_in_chunks(values, input):
        return linear(input, _dequantize(values, scales, input.dtype), addend)
    if (
        input.dtype == torch.float32
        and _is_one_token(input)
        and values.dtype == torch.bfloat16
        and values.numel() > _GENERATION_CHUNK_VALUES
    ):
        # This matmul is fast also on CPUs without bf16 instructions, and sums in fp32.
        product = torch.mv(values, input.flatten().bfloat16()).float().view(*input.shape[:-1], -1)
        return product if addend is None else product + addend
    product = input.new_empty(*input.shape[:-1], len(values))
    for rows, chunk in _converted_chunks(FrozenMatrix(values, scales), input):
        product[..., rows] = linear(input, chunk, None if addend is None else addend[..., rows])
    return product


def matmul(grad: Tensor, values: Tensor, scales: Tensor | None = None) -> Tensor:
    """Like `matmul_transposed`, for `grad` [..., out] times the matrix."""
    if values.dtype == torch.int8 and scales is not None:
        return int8.matmul(grad, int8.Int8Matrix(values, scales))
    if not _is_converted_in_chunks(values, grad):
        return grad @ _dequantize(values, scales, grad.dtype)
    matrix = FrozenMatrix(values, scales)
    total = grad.new_zeros(*grad.shape[:-1], matrix.width(), dtype=torch.float32)
    for rows, chunk in _converted_chunks(matrix, grad):
        total += linear(grad[..., rows], chunk.T)
    return total.to(grad.dtype)


def product_with(input: Tensor, values: Tensor, scales: Tensor | None, addend: Tensor | None) -> Tensor:
    """`matmul_transposed`, also in compiled code. The compiler would keep the converted weight for the backward pass."""
    return (_opaque_product if torch.compiler.is_compiling() else matmul_transposed)(input, values, scales, addend)


def input_gradient(grad: Tensor, values: Tensor, scales: Tensor | None) -> Tensor:
    """`matmul`, also in compiled code."""
    return (_opaque_gradient if torch.compiler.is_compiling() else matmul)(grad, values, scales)


_opaque_product = opaque(
    lambda input, values, scales, addend: matmul_transposed(
        input, values, scales, None if addend is None else addend.clone()
    ),
    lambda input, values, *others: input.new_empty(*input.shape[:-1], values.shape[0]),
    like=product_with,
)
_opaque_gradient = opaque(
    matmul, lambda grad, *matrix: grad.new_empty(*grad.shape[:-1], FrozenMatrix(*matrix).width()), like=input_gradient
)
