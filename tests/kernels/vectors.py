"""Random vectors for the tests of the kernels."""

import torch
from torch import Tensor


def normal(numel: int, scale: float, seed: int = 0) -> Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed)) * scale
