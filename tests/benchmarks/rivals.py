"""DiLoCo (arXiv 2311.08105), which our averaging rule is compared with, as plain torch on flat fp32 vectors.

There is no network and no compression. tests/averaging/rule/test_rivals.py compares it with torchft's DiLoCo.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor


def diloco(thetas: Sequence[Tensor], phi: Tensor, momentum: Tensor, *, alpha: float = 0.9, beta: float = 0.7) -> None:
    """After a round, take an outer step with Nesterov momentum on the mean progress, and set all replicas to its result.

    Args:
        thetas: the weights of all replicas, [N] each.
        phi: the weights after the last outer step, [N]; at first the initial weights.
        momentum: outer momentum, [N]; at first zeros.
        alpha: decay of the outer momentum.
        beta: outer learning rate.
    """
    progress = torch.stack(list(thetas)).mean(dim=0) - phi
    momentum.mul_(alpha).add_(progress)
    phi.add_(progress + alpha * momentum, alpha=beta)
    for theta in thetas:
        theta.copy_(phi)
