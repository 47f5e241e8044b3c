"""The functions that compute operations on host tensors. For most operations, that is torch's own kernel for the CPU."""

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from tests.gpu.emulated.rms_norm import rms_norm, rms_norm_backward
from tests.gpu.emulated.spec import GpuSpec

ONLY_ON_GPUS: dict[str, Callable[..., Any]] = {
    "_fused_rms_norm": rms_norm,
    "_fused_rms_norm_backward": rms_norm_backward,
    "convolution_overrideable": torch.ops.aten.convolution,
    "convolution_backward_overrideable": lambda grad, input, weight, *settings: torch.ops.aten.convolution_backward(
        grad, input, weight, weight.shape[:1], *settings
    ),
}
"""CUDA has kernels for these operations, and the CPU has none."""
_MATMULS = ("mm", "bmm", "addmm", "addmm_", "baddbmm", "baddbmm_", "addbmm", "mv", "addmv", "dot")
_ATTENTION = ("_scaled_dot_product_flash_attention_for_cpu", "_scaled_dot_product_flash_attention_for_cpu_backward")
_DTYPE_NAMES = {torch.bfloat16: "bf16", torch.float16: "fp16", torch.float32: "fp32"}
_HALVES = (torch.bfloat16, torch.float16)
_MAX_EXACT_TERMS = 1024
"""fp32 can add this many products of two int8 numbers without rounding."""


def kernel_for(operation: Any, spec: GpuSpec) -> Callable[..., Any]:
    """The function that computes the operation as this GPU does."""
    name = operation._opname
    if name == "_int_mm":
        return functools.partial(_int8_matmul, spec)
    if name == "histc":  # a CPU has it only for floats
        return lambda input, *args, **kwargs: operation(input.float(), *args, **kwargs).to(input.dtype)
    if name in _MATMULS:
        return functools.partial(_product, spec, operation)
    if name in ONLY_ON_GPUS:
        return ONLY_ON_GPUS[name]
    if spec.has_values:
        return functools.partial(_attention, operation) if name in _ATTENTION else operation
    if name == "_local_scalar_dense":
        return lambda tensor: torch.ones((), dtype=tensor.dtype, device="cpu").item()
    return operation if operation._schema.returns else lambda *args, **kwargs: None


def spoiled(result: Tensor) -> Tensor:
    """A result that is far from the right one. A mere factor would be undone by the next normalisation."""
    return result + result.roll(1)


def require_dtype(spec: GpuSpec, dtype: torch.dtype) -> None:
    """Raise CUDA's error if the GPU cannot multiply matrices of this dtype."""
    if dtype == torch.bfloat16 and not spec.has_bf16:
        raise RuntimeError("CUBLAS_STATUS_NOT_SUPPORTED: this GPU cannot multiply matrices in bfloat16")


def _int8_matmul(spec: GpuSpec, left: Tensor, right: Tensor, *, out: Tensor | None = None) -> Tensor:
    """Computed with floats, because `_int_mm` is very slow or wrong on some CPUs."""
    if not (left.dtype == right.dtype == torch.int8 and left.ndim == right.ndim == 2):
        raise RuntimeError("_int_mm expects two matrices of dtype int8")
    if len(left) <= 16:
        raise RuntimeError(f"self.size(0) needs to be greater than 16, but got {len(left)}")
    for name, size in (("self", left.shape[1]), ("mat2", right.shape[1])):
        if not size or size % 8:
            raise RuntimeError(f"{name}.size(1) needs to be greater than 0 and a multiple of 8, but got {size}")
    dtype = torch.float32 if len(right) <= _MAX_EXACT_TERMS else torch.float64
    result = (left.to(dtype) @ right.to(dtype)).int()
    return _written(spoiled(result) if spec.wrong_in == "int8" else result, out)


def _product(spec: GpuSpec, operation: Any, *args: Any, out: Tensor | None = None, **kwargs: Any) -> Tensor:
    """Products in 16 bits are computed in fp32 and then rounded, because many CPUs are very slow in 16 bits."""
    tensors = [arg for arg in args if isinstance(arg, Tensor)]
    dtype = tensors[-1].dtype
    result_dtype = args[-1] if isinstance(args[-1], torch.dtype) else dtype  # the argument `out_dtype`
    require_dtype(spec, dtype)
    if not dtype.is_floating_point:
        raise NotImplementedError(f"{operation._opname} is not implemented for {dtype} on GPUs")
    if tensors[-2].dtype != dtype or tensors[0].dtype not in (dtype, result_dtype):
        raise RuntimeError(
            f"expected all matrices to have the same dtype, but got {[tensor.dtype for tensor in tensors]}"
        )
    result = getattr(torch, operation._opname.removesuffix("_"))(*map(_widened, tensors), **kwargs).to(result_dtype)
    if operation._opname.startswith("addmm") and tensors[0].ndim == 2 and kwargs.get("beta", 1) == 1:  # as on an H200
        product = kwargs.get("alpha", 1) * tensors[1].float() @ tensors[2].float()
        result = tensors[0] + product.to(result_dtype)
    if spec.wrong_in is not None and spec.wrong_in == _DTYPE_NAMES.get(dtype):
        result = spoiled(result)
    return _written(result, tensors[0] if operation._opname.endswith("_") else out)


def _attention(operation: Any, *args: Any, **kwargs: Any) -> tuple[Tensor, ...]:
    results = operation(*map(_widened, args), **{key: _widened(value) for key, value in kwargs.items()})
    if operation._opname.endswith("backward"):
        return tuple(gradient.to(args[0].dtype) for gradient in results)
    output, log_sum_exp = results
    return output.to(args[0].dtype), log_sum_exp


def _widened(value: Any) -> Any:
    return value.float() if isinstance(value, Tensor) and value.dtype in _HALVES else value


def _written(result: Tensor, out: Tensor | None) -> Tensor:
    if out is None:
        return result
    if out.dtype != result.dtype:
        raise RuntimeError(f"Expected out tensor to have dtype {result.dtype}, but got {out.dtype} instead")
    return (out if out.shape == result.shape else out.resize_(result.shape)).copy_(result)
