"""RMSNorm (arXiv 1910.07467)."""

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from model.architectures.layers.precision import matmul_dtype


class RMSNorm(nn.Module):
    """Divide by the root mean square over the last axis, then scale by a learnt vector."""

    def __init__(self, width: int, eps: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width))
        self._eps = eps

    def forward(self, hidden: Tensor) -> Tensor:
        """Normalise `hidden` [..., width]. The result has the dtype that the following matmuls need."""
        weight = self.weight.to(hidden.dtype)  # the fast kernel needs equal dtypes
        return F.rms_norm(hidden, weight.shape, weight, self._eps).to(matmul_dtype(hidden))
