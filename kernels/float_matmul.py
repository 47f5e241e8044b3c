"""Matmuls in floats, without autograd.

torch multiplies fp32 with MKL, which on AMD's CPUs with AVX-512 is less than half as fast as oneDNN. On those with only
AVX2, MKL is faster. Neither multiplies fp32 with 16-bit weights, and converting those takes longer than a matmul with a few
rows. So kernels/int8.c has a matmul for that case, which is each step of generating text.
"""

import functools

import torch
from torch import Tensor

from kernels.int8 import NATIVE_DTYPES, call_native, has_native
from kernels.operation import HALVES, Operation, Version, random_like

_MAX_FEW_ROWS = 32
"""With more, converting the weight first is nearly as fast."""
_VECTOR_VALUES = 8
_CHUNK_ROWS = 1024
"""Rows of a 16-bit product that a CPU converts to fp32 at once. With 8192, it takes a quarter longer."""
_FP16_SHRINK = 256.0
"""A sum over many tokens could exceed the range of fp16."""
_MIN_ONEDNN_ROWS = 8
"""With fewer, the time goes into reading the weight, and oneDNN is no faster."""
_ALMOST_ONE = 1 + 2.0**-23
"""If the addend has the factor 1, cuBLAS on an H200 rounds the product to 16 bits before it adds them."""


def linear(input: Tensor, weight: Tensor, addend: Tensor | None = None) -> Tensor:
    """input [..., in] · weight [out, in]ᵀ + addend [..., out], without autograd.

    The sum is in fp32, and is rounded once. It may overwrite the addend.
    """
    rows = input.reshape(-1, input.shape[-1])
    added = None if addend is None else addend.reshape(-1, len(weight)).to(input.dtype)
    if _prefers_onednn(rows):
        product: Tensor = torch.ops.mkldnn._linear_pointwise(rows, weight, None, "none", [], "")
        product = product if added is None else product.add_(added)
    elif added is not None and added.dtype in HALVES and not added.is_cpu:
        product = product_plus(rows, weight, added)
    else:
        product = rows @ weight.T if added is None else added.addmm_(rows, weight.T)
    return product.view(*input.shape[:-1], len(weight))


def has_few_rows_kernel(input: Tensor, weight: Tensor) -> bool:
    """Whether `few_rows_linear` takes these tensors, and is worth calling."""
    if not (input.is_cpu and weight.is_cpu):
        return False
    width = input.shape[-1]
    has_dtypes = input.dtype == torch.float32 and weight.dtype in (torch.bfloat16, torch.float16)
    has_layout = weight.shape[1:] == (width,) and weight.is_contiguous() and width % _VECTOR_VALUES == 0
    return has_dtypes and has_layout and input.numel() <= _MAX_FEW_ROWS * width and has_native("multiply_few_rows")


def few_rows_linear(input: Tensor, weight: Tensor, addend: Tensor | None = None) -> Tensor:
    """`linear(input, weight.float(), addend)`, for tensors that pass `has_few_rows_kernel`."""
    product = input.new_empty(*input.shape[:-1], len(weight))
    sizes = input.shape[:-1].numel(), input.shape[-1], len(weight)
    call_native("multiply_few_rows", input.contiguous(), weight, product, *sizes, NATIVE_DTYPES.index(weight.dtype))
    return product if addend is None else product.add_(addend)


def _prefers_onednn(rows: Tensor) -> bool:
    return rows.is_cpu and rows.dtype == torch.float32 and len(rows) >= _MIN_ONEDNN_ROWS and _is_onednn_faster()


@functools.cache
def _is_onednn_faster() -> bool:
    capabilities = torch.cpu.get_capabilities()
    is_amd_with_avx512 = "AMD" in capabilities.get("cpu_name", "") and capabilities.get("avx512_f", False)
    return is_amd_with_avx512 and hasattr(torch.ops.mkldnn, "_linear_pointwise")


def _product_plus(rows: Tensor, weight: Tensor, addend: Tensor) -> Tensor:
    """`linear` for matrices of 16 bits on a GPU."""
    return torch.addmm(addend.float(), rows.float(), weight.T.float()).to(rows.dtype)


def _plus_in_place(rows: Tensor, weight: Tensor, addend: Tensor) -> Tensor:
    return addend.addmm_(rows, weight.T, beta=_ALMOST_ONE)


def _plus_in_fp32(rows: Tensor, weight: Tensor, addend: Tensor) -> Tensor:
    return torch.add(torch.mm(rows, weight.T, out_dtype=torch.float32), addend, out=addend)


def _cancelling_example(rows: Tensor, *others: Tensor) -> list[Tensor]:
    """The addend cancels the rounded product, so a version that rounds twice returns zeros. Sums of these integers are exact."""
    left, right = torch.randint(-32, 33, (2, 256, 256), generator=torch.Generator().manual_seed(0)).float()
    return [matrix.to(rows.dtype) for matrix in (left, right, -left @ right.T)]


def _add_matmul(total: Tensor, left: Tensor, right: Tensor) -> None:
    """Add `left @ right` to the fp32 matrix `total`."""
    if left.dtype == torch.float32:
        total.addmm_(left, right)
        return
    shrink = _FP16_SHRINK if left.dtype == torch.float16 else 1.0
    right = right if shrink == 1.0 else right / shrink
    size = _CHUNK_ROWS if total.is_cpu else len(total)  # a CPU makes an fp32 copy of what it adds
    for some, part in zip(torch.split(total, size), torch.split(left, size), strict=True):
        some.add_(part @ right, alpha=shrink)


def _add_with_cublas(total: Tensor, left: Tensor, right: Tensor) -> None:
    torch.addmm(total, left, right, out_dtype=torch.float32, out=total)


def _matmul_in_fp32(left: Tensor, right: Tensor) -> Tensor:
    """`left @ right` in fp32, as the gradient of a weight needs it."""
    return (left @ right).float()


def _squares(*matrices: Tensor) -> list[Tensor]:
    return [random_like(matrix.detach(), 64, 64, seed=seed) for seed, matrix in enumerate(matrices)]


def _has_fp32_output(*matrices: Tensor) -> bool:
    return matrices[-1].is_cuda and matrices[-1].dtype in HALVES


product_plus = Operation(
    _product_plus,
    _cancelling_example,
    Version("adding in place", _plus_in_place, lambda *matrices: True),
    Version("cuBLAS", _plus_in_fp32, _has_fp32_output),
)
add_matmul = Operation(_add_matmul, _squares, Version("cuBLAS", _add_with_cublas, _has_fp32_output))
matmul_in_fp32 = Operation(
    _matmul_in_fp32, _squares, Version("cuBLAS", functools.partial(torch.mm, out_dtype=torch.float32), _has_fp32_output)
)
