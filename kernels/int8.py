"""Matmuls in int8, for the forward and backward pass of linear layers.

A matrix is quantized row by row, with one scale per row. Trained models have a few channels that are hundreds of times as
large as the rest, which would leave the others no bits. So each row is first rotated by a Hadamard transform in blocks
of 64 values (QuaRot, arXiv 2404.00456). The rotation R is orthogonal and its own inverse.

    output           = x · Wᵀ = (x R) · (W R)ᵀ      `matmul_transposed`
    input gradient   = g · W  = (g · (W R)) R       `matmul`
    weight gradient  = gᵀ · x = (gᵀ · (x R)) R      `matmul`

So the backward pass needs only the quantized x and W. Their scales lie along the inner dimension there, and are multiplied
into g before it is quantized. On x86 CPUs, kernels/int8.c does the work, and on GPUs kernels/gpu/int8.py.
"""

import ctypes
import functools
import math
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from kernels.native import library_named
from kernels.operation import (
    EXAMPLE_TOKENS,
    HALVES,
    Operation,
    Version,
    has_tensor_cores,
    in_triton,
    random_like,
    random_rows,
    triton_devices,
)

BLOCK = 64
NATIVE_DTYPES = torch.float32, torch.float16, torch.bfloat16
LARGEST = 127.0
MIN_PEAK = 1e-30
_TILE_ROWS = 6
_TILE_COLUMNS = 16
_BLOCK_ROWS = 192
_BLOCK_COLUMNS = 256
"""The sizes of tiles and blocks must equal the constants in kernels/int8.c."""
_PARITIES = 0x6996966996696996
"""Bit i is 1 if the number i has an odd number of bits set."""
_GPU_MULTIPLE = 32
"""GPUs need more than 16 rows, and sizes that are multiples of 8."""


class Int8Matrix(NamedTuple):
    """A matrix [M, K] whose rows are rotated and quantized: int8 `values` [M, K], and fp32 `scales` [M]."""

    values: Tensor
    scales: Tensor


def quantize(x: Tensor) -> Int8Matrix:
    """Rotate and quantize the rows of `x` [M, K]. A row that is not finite gets a scale that is not finite."""
    return Int8Matrix(*rotate_and_quantize(x))


def matmul_transposed(a: Int8Matrix, b: Int8Matrix, *, dtype: torch.dtype, addend: Tensor | None = None) -> Tensor:
    """a [M, K] · b [N, K]ᵀ + addend → [M, N] of the given dtype. The sum is rounded once."""
    return scaled_matmul(*a, *b, addend, dtype)


def matmul(a: Tensor, b: Int8Matrix) -> Tensor:
    """a [M, N] · b [N, K] → [M, K], in the dtype of `a`. That may be the transpose of a contiguous matrix."""
    return gradient_matmul(a, *b)


def is_supported(device: torch.device) -> bool:
    """Whether this device multiplies integers correctly. Otherwise floats would stand in for them."""
    matrix = torch.empty(BLOCK, BLOCK, dtype=torch.int8, device=device)
    return integer_matmul.version_for(matrix, matrix) is not None


def _rotate_and_quantize(x: Tensor) -> tuple[Tensor, Tensor]:
    if not x.is_cpu:
        return _quantize_rows(_rotate(x))
    # A CPU rounds in fp32, and a peer that streams has no room for a whole matrix in that dtype.
    values, scales = torch.empty(x.shape, dtype=torch.int8), torch.empty(len(x))
    for start in range(0, len(x), _BLOCK_ROWS):
        rows = slice(start, start + _BLOCK_ROWS)
        values[rows], scales[rows] = _quantize_rows(_rotate(x[rows].float()))
    return values, scales


def _scaled_matmul(
    a: Tensor, a_scales: Tensor, b: Tensor, b_scales: Tensor, addend: Tensor | None, dtype: torch.dtype
) -> Tensor:
    product = integer_matmul(a, b.T) * a_scales[:, None] * b_scales
    return (product if addend is None else product + addend).to(dtype)


def _gradient_matmul(a: Tensor, b: Tensor, b_scales: Tensor) -> Tensor:
    values, scales = _quantize_rows(a * b_scales)
    return _rotate((integer_matmul(values, b) * scales[:, None]).to(a.dtype))


def _integer_matmul(a: Tensor, b: Tensor) -> Tensor:
    """int8 [M, K] · int8 [K, N] → int32 [M, N]. Each may be the transpose of a contiguous matrix."""
    with torch.autocast(a.device.type, enabled=False):
        return (a.float() @ b.float()).int()


def _quantize_rows(x: Tensor) -> tuple[Tensor, Tensor]:
    x = x.float()  # in bf16, the largest value could round to 128
    scales = x.abs().amax(dim=1).clamp(min=MIN_PEAK) / LARGEST
    return (x / scales[:, None]).round().to(torch.int8), scales


def _rotate(x: Tensor) -> Tensor:
    size = math.gcd(x.shape[1], BLOCK)
    indices = torch.arange(size, device=x.device)
    is_negative = torch.full_like(indices, _PARITIES) >> (indices[:, None] & indices) & 1
    hadamard: Tensor = ((1 - 2 * is_negative) * size**-0.5).to(x.dtype)
    return (x.reshape(-1, size) @ hadamard).view(x.shape)


def _padded_matmul(a: Tensor, b: Tensor) -> Tensor:
    more_rows, more_inner, more_columns = (-size % _GPU_MULTIPLE for size in (*a.shape, b.shape[1]))
    left = F.pad(a, (0, more_inner, 0, more_rows)) if more_rows or more_inner else a
    right = F.pad(b.T, (0, more_inner, 0, more_columns)) if more_columns or more_inner else b.T
    return torch._int_mm(left.contiguous(), right.contiguous().T)[: len(a), : b.shape[1]]  # the only fast layout


@functools.cache
def _library() -> ctypes.CDLL | None:
    try:
        library = library_named("int8")
    except OSError:  # it needs libgomp, which not every build of torch brings; `doctor` reports that
        return None
    return library if library is not None and hasattr(library, "has_avx2") and library.has_avx2() else None


def _is_native(x: Tensor, *widths: int) -> bool:
    return x.is_cpu and _library() is not None and not any(width % BLOCK for width in widths)


def has_native(name: str) -> bool:
    """Whether this function of kernels/int8.c can be called."""
    return hasattr(_library(), name)


def call_native(name: str, *arguments: Tensor | int | None) -> None:
    """Call a function of kernels/int8.c. A dtype is given by its index in NATIVE_DTYPES, and the threads are appended."""
    values = (
        ctypes.c_void_p(argument.data_ptr()) if isinstance(argument, Tensor) else ctypes.c_int64(argument or 0)
        for argument in (*arguments, torch.get_num_threads())
    )
    getattr(_library(), name)(*values)


def _native_quantize(x: Tensor, factors: Tensor | None) -> tuple[Tensor, Tensor]:
    """Quantize the rows of `x` [M, N] times `factors` [N]; without factors, those of the rotated `x`."""
    is_transposed = factors is not None and not x.is_contiguous()
    stored = (x.T if is_transposed else x).contiguous()
    values = torch.empty(stored.shape, dtype=torch.int8)
    scales = torch.empty(len(x), dtype=torch.float32)
    kernel = "round_columns" if is_transposed else "round_rows"
    call_native(kernel, stored, factors, values, scales, *stored.shape, NATIVE_DTYPES.index(x.dtype))
    return values.T if is_transposed else values, scales


def _native_rescale(
    sums: Tensor, row_scales: Tensor, column_scales: Tensor | None, *, dtype: torch.dtype, addend: Tensor | None = None
) -> Tensor:
    sums = sums.contiguous()
    out = sums.view(dtype) if dtype == torch.float32 else torch.empty(sums.shape, dtype=dtype)
    addend = None if addend is None else addend.to(dtype).view_as(out).contiguous()
    call_native("rescale", sums, row_scales, column_scales, addend, out, *sums.shape, NATIVE_DTYPES.index(dtype))
    return out


def _native_matmul(a: Tensor, b: Tensor) -> Tensor:
    if more_columns := -b.shape[1] % _TILE_COLUMNS:
        return _native_matmul(a, F.pad(b, (0, more_columns)))[:, : b.shape[1]]
    b = b.contiguous() if len(b) % _TILE_COLUMNS else b  # the kernel transposes only whole tiles
    sums = torch.empty(len(a), b.shape[1], dtype=torch.int32)
    are_transposed = [not matrix.is_contiguous() for matrix in (a, b)]
    stored = [matrix if matrix.is_contiguous() else matrix.T.contiguous() for matrix in (a, b)]
    call_native("multiply", *stored, sums, *a.shape, b.shape[1], *are_transposed, *_task_shape(*sums.shape))
    return sums


def _task_shape(num_rows: int, num_columns: int) -> tuple[int, int]:
    """The rows and columns of the result that one task computes. Larger tasks copy less, but every thread should get at
    least two, so that a fast core can take work from a slow one."""
    num_row_blocks = max(1, math.ceil(num_rows / _BLOCK_ROWS))
    tiles_down = math.ceil(num_rows / (num_row_blocks * _TILE_ROWS))
    tiles_across = num_row_blocks * num_columns // (2 * torch.get_num_threads() * _TILE_COLUMNS)
    return max(1, tiles_down) * _TILE_ROWS, min(max(1, tiles_across) * _TILE_COLUMNS, _BLOCK_COLUMNS)


def _native_scaled_matmul(
    a: Tensor, a_scales: Tensor, b: Tensor, b_scales: Tensor, addend: Tensor | None, dtype: torch.dtype
) -> Tensor:
    return _native_rescale(integer_matmul(a, b.T), a_scales, b_scales, dtype=dtype, addend=addend)


def _native_gradient_matmul(a: Tensor, b: Tensor, b_scales: Tensor) -> Tensor:
    values, scales = _native_quantize(a, b_scales)
    return _native_rescale(integer_matmul(values, b), scales, None, dtype=a.dtype)


@functools.cache
def _is_torch_faster() -> bool:
    """Whether torch's matmul on this CPU is faster than ours, as with AVX512-VNNI. Without that, its sums may saturate."""
    capabilities = torch.cpu.get_capabilities()
    if not any(capabilities.get(name) for name in ("avx_vnni", "avx512_vnni")):
        return False
    matrix = torch.ones(256, 256, dtype=torch.int8)

    def seconds(kernel: Callable[[Tensor, Tensor], Tensor]) -> float:
        started_s = time.thread_time()  # other programs do not change it
        kernel(matrix, matrix.T)
        return time.thread_time() - started_s

    return min(seconds(torch._int_mm) for _ in range(3)) < min(seconds(_native_matmul) for _ in range(3))


def _requantized_matmul(a: Tensor, b: Tensor, b_scales: Tensor) -> Tensor:
    """Tensor cores need the transpose of `b` in rows, and so with scales of its own."""
    rows, columns = (
        quantize(x.to(a.dtype, memory_format=torch.contiguous_format)) for x in (a * b_scales.to(a.dtype), b.T)
    )
    return _rotate(matmul_transposed(rows, columns, dtype=a.dtype))


def _suits_triton(x: Tensor, dtype: torch.dtype) -> bool:
    return dtype in HALVES and x.shape[1] % BLOCK == 0 and has_tensor_cores(x.device)


def _random_matrix(num_rows: int, width: int) -> Int8Matrix:
    """Half of its values are extreme, because some kernels saturate their sums at 16 bits."""
    generator = torch.Generator().manual_seed(num_rows)
    values = torch.randint(-254, 255, (num_rows, width), generator=generator).clamp(-127, 127).to(torch.int8)
    return Int8Matrix(values, torch.rand(num_rows, generator=generator) / 256)


def _scaled_example(a: Tensor, *others: Any) -> tuple[Any, ...]:
    addend, dtype = others[3:]
    addend = None if addend is None else random_like(addend.detach(), EXAMPLE_TOKENS, 5 * BLOCK)
    return *_random_matrix(EXAMPLE_TOKENS, a.shape[1]), *_random_matrix(5 * BLOCK, a.shape[1]), addend, dtype


rotate_and_quantize = Operation(
    _rotate_and_quantize,
    lambda x: [random_rows(x.detach())],
    in_triton("int8.quantize", lambda x: _suits_triton(x, x.dtype)),
    Version("int8.c", lambda x: _native_quantize(x, None), lambda x: _is_native(x, x.shape[1])),
    empty_result=lambda x: (x.new_empty(x.shape, dtype=torch.int8), x.new_empty(x.shape[0], dtype=torch.float32)),
)
integer_matmul = Operation(
    _integer_matmul,
    lambda a, b: [_random_matrix(BLOCK, BLOCK).values, _random_matrix(2 * BLOCK, BLOCK).values.T],
    Version("torch", _padded_matmul, lambda a, b: not a.is_cpu),
    Version("torch", torch._int_mm, lambda a, b: a.is_cpu and (not _is_native(a) or _is_torch_faster())),
    Version("int8.c", _native_matmul, lambda a, b: _is_native(a)),
)
scaled_matmul = Operation(
    _scaled_matmul,
    _scaled_example,
    in_triton("int8.scaled_matmul", lambda a, *others: _suits_triton(a, others[-1])),
    Version("int8.c", _native_scaled_matmul, lambda a, a_scales, b, *others: _is_native(a, len(b))),
    empty_result=lambda a, a_scales, b, *others: a.new_empty(a.shape[0], b.shape[0], dtype=others[-1]),
)
gradient_matmul = Operation(
    _gradient_matmul,
    lambda a, *others: [random_like(a.detach(), EXAMPLE_TOKENS, BLOCK), *_random_matrix(BLOCK, 2 * BLOCK)],
    Version("int8.c", _native_gradient_matmul, lambda a, b, _: _is_native(a, a.shape[a.is_contiguous()], b.shape[1])),
    Version("Triton", _requantized_matmul, lambda a, *others: a.device in triton_devices and a.dtype == torch.bfloat16),
    empty_result=lambda a, b, b_scales: a.new_empty(a.shape[0], b.shape[1]),
)
