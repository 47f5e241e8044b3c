"""The orthogonalisation at the heart of Muon (Jordan et al. 2024), for batches of matrices."""

from collections import defaultdict
from collections.abc import Iterable

import numpy as np
import torch
from torch import Tensor

NEWTON_SCHULZ = (7.2182, -19.5470, 13.7314), (3.7263, -3.0290, 0.6526), (2.5371, -1.7888, 0.3948)
"""For each step, the coefficients of a·x + b·x³ + c·x⁵, which is applied to the singular values. Together they map
[0.012, 1] into [0.75, 1.25]. Each is the minimax approximation of 1 on the range that the step before leaves, as in Polar
Express (arXiv 2505.16932). The ranges have a margin of 2 to 3 % for rounding errors."""
SHORT_NEWTON_SCHULZ = NEWTON_SCHULZ[0], (2.9030, -2.1061, 0.4425)
"""Two steps that map [0.03, 1] into [0.6, 1.4]. After a small batch, a third step would cost more time than it saves."""
SMALL_BATCH_FACTOR = 8
"""A batch is small if it has fewer tokens than this many times the shorter side of a matrix."""
_CHEAP_SIDE = 128
"""Narrower matrices, such as those of adapters, take little time."""
_MIN_GRAM_ASPECT = 8
"""A matrix whose sides differ by this factor has a Gram matrix that is much cheaper to iterate on."""
_GPU_BATCH_VALUES = 1 << 25
"""A batch has at most this many values, unless it is a single matrix. A GPU needs large batches to be busy."""
_CPU_BATCH_VALUES = 1 << 17
"""On a CPU, larger batches do not fit into the cache."""
_MIN_NORM = 1e-7
_MIN_BOUND = 1e-3
"""Only a vanishing matrix has less. In fp16, its Gram matrix may be rounded to zero."""


def in_batches(matrices: Iterable[Tensor], *, is_cpu: bool) -> list[list[Tensor]]:
    """Divide matrices into batches of equal shape."""
    by_shape = defaultdict(list)
    for matrix in matrices:
        by_shape[matrix.shape].append(matrix)
    batches = []
    for shape, equal in by_shape.items():
        size = max(1, (_CPU_BATCH_VALUES if is_cpu else _GPU_BATCH_VALUES) // shape.numel())
        batches += [equal[first : first + size] for first in range(0, len(equal), size)]
    return batches


def is_small_batch(shape: torch.Size, batch_tokens: float) -> bool:
    """Whether a matrix's step would take long, compared with its gradient from this many tokens."""
    return min(shape) >= _CHEAP_SIDE and batch_tokens < SMALL_BATCH_FACTOR * min(shape)


def orthogonalize(matrices: Tensor, dtype: torch.dtype, is_costly: bool = False) -> Tensor:
    """An approximation of U·Vᵀ for each matrix U·S·Vᵀ.

    Its singular values are near 1, except where those of the matrix are very small.

    Args:
        matrices: fp32 [B, m, n].
        dtype: of the computation and of the result.
        is_costly: see `is_small_batch`.
    """
    norms = torch.linalg.matrix_norm(matrices, keepdim=True).clamp(min=_MIN_NORM)
    x: Tensor = (matrices / norms).to(dtype)  # in this order, because gradients are too small for fp16
    is_tall = x.shape[1] > x.shape[2]
    x = x.mT if is_tall else x
    gram = _gram(x)
    # This bounds the square of the largest singular value more tightly, so small ones need fewer steps.
    bound = torch.linalg.matrix_norm(gram.float(), keepdim=True).clamp(min=_MIN_BOUND)
    steps = SHORT_NEWTON_SCHULZ if is_costly else NEWTON_SCHULZ
    # The Gram matrix has the squares of the singular values, so neither 16 bits nor a GPU's TF32 are enough for it.
    if x.is_cpu and dtype == torch.float32 and x.shape[2] >= _MIN_GRAM_ASPECT * x.shape[1]:
        factor: Tensor = _left_factor(gram.div_(bound), steps) * bound.rsqrt()
        return x.mT @ factor.mT if is_tall else factor @ x
    x = x.mul_(bound.rsqrt())
    for step, (a, b, c) in enumerate(steps):
        gram = _gram(x) if step else gram.div_(bound)
        if _prefers_numpy(x):
            polynomial = _gram(gram).mul_(c).add_(gram, alpha=b)
        else:
            polynomial = torch.baddbmm(gram, gram, gram, beta=b, alpha=c)
        x = torch.baddbmm(x, polynomial, x, beta=a)
    return x.mT if is_tall else x


def _left_factor(gram: Tensor, steps: Iterable[tuple[float, float, float]]) -> Tensor:
    """The matrices F [B, m, m] for which these steps turn x [B, m, n] into F·x. `gram` is x·xᵀ."""
    factor = identity = torch.eye(gram.shape[1])
    for a, b, c in steps:
        polynomial = torch.baddbmm(gram, gram, gram, beta=b, alpha=c).add_(identity, alpha=a)
        factor = polynomial @ factor
        gram = polynomial @ gram @ polynomial.mT
    return factor


def _gram(x: Tensor) -> Tensor:
    if not _prefers_numpy(x):
        return x @ x.mT
    with np.errstate(all="ignore"):  # on some Macs, numpy warns without a reason (numpy issue 28687)
        values = x.numpy()
        return torch.from_numpy(values @ values.swapaxes(1, 2))


def _prefers_numpy(x: Tensor) -> bool:
    """On some CPUs, numpy takes half the time of torch for symmetric matmuls, but it uses only one thread
    (llm_node/cli/main.py)."""
    return x.is_cpu and x.dtype == torch.float32 and torch.get_num_threads() <= 2
