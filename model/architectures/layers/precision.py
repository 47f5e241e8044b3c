"""The precision in which the layers compute. Weights, gradients and the residual stream do not depend on it."""

from dataclasses import dataclass

import torch
from torch import Tensor

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


@dataclass(frozen=True, slots=True)
class Precision:
    """How matmuls are computed.

    Args:
        dtype: of the matmuls and their results.
        int8: whether the linear layers multiply in int8 instead. Attention and the head still use `dtype`.
    """

    dtype: torch.dtype = torch.float32
    int8: bool = False

    def __str__(self) -> str:
        name = next(name for name, dtype in DTYPES.items() if dtype == self.dtype)
        return f"int8 and {name}" if self.int8 else name

    def autocast(self, device: torch.device) -> torch.autocast:
        """Use `dtype` inside a `with` block, in this thread. For int8, see matmul_formats.py."""
        is_needed = self.dtype != torch.float32
        return torch.autocast(device.type, dtype=self.dtype if is_needed else None, enabled=is_needed)


FP32 = Precision()


def matmul_dtype(hidden: Tensor) -> torch.dtype:
    """The dtype in which matmuls with `hidden` are computed."""
    device = hidden.device.type
    is_cast = device != "meta" and torch.is_autocast_enabled(device)
    return torch.get_autocast_dtype(device) if is_cast else hidden.dtype
