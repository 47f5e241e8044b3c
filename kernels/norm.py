"""RMSNorm (arXiv 1910.07467) of the residual stream, together with the addition before it.

N tokens, W width.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from kernels.operation import HALVES, Operation, in_triton, random_like, random_rows


def _add_rms_norm(
    hidden: Tensor, addend: Tensor | None, weight: Tensor, eps: float, dtype: torch.dtype
) -> tuple[Tensor, Tensor]:
    """`hidden` [N, W] plus `addend`, and that sum normalised, scaled by `weight` [W] and converted to `dtype`."""
    summed = hidden if addend is None else hidden + addend
    weight = weight.to(summed.dtype)  # torch's fast kernel needs equal dtypes
    return summed, F.rms_norm(summed, weight.shape, weight, eps).to(dtype)


def _example(hidden: Tensor, addend: Tensor | None, weight: Tensor, *others: Any) -> tuple[Any, ...]:
    rows = None if addend is None else random_rows(addend, seed=1)
    return random_rows(hidden), rows, random_like(weight, len(weight), seed=2), *others


def _is_training_in_16_bits(hidden: Tensor, addend: object, weight: Tensor, eps: float, dtype: torch.dtype) -> bool:
    return dtype in HALVES and hidden.dtype == torch.float32 and torch.is_grad_enabled()


add_rms_norm = Operation(_add_rms_norm, _example, in_triton("norm.add_rms_norm", _is_training_in_16_bits))
