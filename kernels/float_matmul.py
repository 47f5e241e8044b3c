"""The matmul of a frozen linear layer in floats.

torch multiplies fp32 with MKL, which on AMD's CPUs with AVX-512 is less than half as fast as oneDNN. On those with only
AVX2, MKL is faster.
"""

import functools

import torch
from torch import Tensor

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


def _prefers_onednn(rows: Tensor) -> bool:
    is_plain_cpu = rows.is_cpu and not torch.compiler.is_compiling()
    return is_plain_cpu and rows.dtype == torch.float32 and len(rows) >= _MIN_ONEDNN_ROWS and _is_onednn_faster()


@functools.cache
def _is_onednn_faster() -> bool:
    capabilities = (
        torch.cpu.get_capabilities() if hasattr(torch.cpu, "get_capabilities") else {}
    )  # older torch has none
    is_amd_with_avx512 = "AMD" in capabilities.get("cpu_name", "") and capabilities.get("avx512_f", False)
    return is_amd_with_avx512 and hasattr(torch.ops.mkldnn, "_linear_pointwise")
