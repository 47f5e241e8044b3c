"""RMSNorm (arXiv 1910.07467)."""

import torch
from torch import Tensor, nn

from kernels.norm import add_rms_norm
from model.architectures.layers.precision import matmul_dtype


class RMSNorm(nn.Module):
    """Divide by the root mean square over the last axis, then scale by a learnt vector."""

    def __init__(self, width: int, eps: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width))
        self._eps = eps

    def forward(self, hidden: Tensor) -> Tensor:
        """Normalise `hidden` [..., width]. The result has the dtype that the following matmuls need."""
        return self.of_sum(hidden.reshape(-1, hidden.shape[-1]), None)[1].view_as(hidden)

    def of_sum(self, rows: Tensor, addend: Tensor | None) -> tuple[Tensor, Tensor]:
        """The residual stream `rows` [N, width] plus `addend`, and that sum normalised."""
        return add_rms_norm(rows, addend, self.weight, self._eps, matmul_dtype(rows))
