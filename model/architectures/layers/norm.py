"""RMSNorm (arXiv 1910.07467)."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from kernels.compiled import compilable
from model.architectures.layers.precision import product_dtype


class RMSNorm(nn.Module):
    """Divide by the root mean square over the last axis, then scale by a learnt vector."""

    def __init__(self, width: int, eps: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width))
        self._eps = eps

    def forward(self, hidden: Tensor) -> Tensor:
        """Normalise `hidden` [..., width]. The result has the dtype that the following matrix products need."""
        return _normalise(hidden, self.weight, self._eps, product_dtype(hidden))


@compilable
def _normalise(hidden: Tensor, weight: Tensor, eps: float, dtype: torch.dtype) -> Tensor:
    return F.rms_norm(hidden, weight.shape, weight.to(hidden.dtype), eps).to(
        dtype
    )  # the fast kernel needs equal dtypes
