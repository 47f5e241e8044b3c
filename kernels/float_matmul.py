"""The matmul of a frozen linear layer in floats.

torch multiplies fp32 with MKL, which on AMD's CPUs with AVX-512 is less than half as fast as oneDNN. On those with only
AVX2, MKL is faster. Neither multiplies fp32 with 16-bit weights, and converting those takes longer than a matmul with a few
rows. So kernels/int8.c has a matmul for that case, which is each step of generating text.
"""

import functools

import torch
from torch import Tensor

from kernels.int8 import NATIVE_DTYPES, call_native, has_native

_MAX_FEW_ROWS = 32
"""With more, converting the weight first is nearly as fast."""
_VECTOR_VALUES = 8
_MIN_ONEDNN_ROWS = 8
"""With fewer, the time goes into reading the weight, and oneDNN is no faster."""


def linear(input: Tensor, weight: Tensor, addend: Tensor | None = None) -> Tensor:
    """input [..., in] · weight [out, in]ᵀ + addend [..., out], without autograd. The sum is in fp32, and is rounded once."""
    rows = input.reshape(-1, input.shape[-1])
    added = None if addend is None else addend.reshape(-1, len(weight)).to(input.dtype)
    if _prefers_onednn(rows):
        product: Tensor = torch.ops.mkldnn._linear_pointwise(rows, weight, None, "none", [], "")
        product = product if added is None else product.add_(added)
    else:
        product = rows @ weight.T if added is None else torch.addmm(added, rows, weight.T)
    return product.view(*input.shape[:-1], len(weight))


def has_few_rows_kernel(input: Tensor, weight: Tensor) -> bool:
    """Whether `few_rows_linear` takes these tensors, and is worth calling."""
    if not (input.is_cpu and weight.is_cpu) or torch.compiler.is_compiling():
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
    is_plain_cpu = rows.is_cpu and not torch.compiler.is_compiling()
    return is_plain_cpu and rows.dtype == torch.float32 and len(rows) >= _MIN_ONEDNN_ROWS and _is_onednn_faster()


@functools.cache
def _is_onednn_faster() -> bool:
    capabilities = torch.cpu.get_capabilities()
    is_amd_with_avx512 = "AMD" in capabilities.get("cpu_name", "") and capabilities.get("avx512_f", False)
    return is_amd_with_avx512 and hasattr(torch.ops.mkldnn, "_linear_pointwise")
