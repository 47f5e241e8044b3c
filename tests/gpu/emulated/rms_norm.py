"""RMSNorm, for which CUDA has fused kernels and the CPU has none. Torch's own decompositions would import sympy, which
takes a second in each process."""

from collections.abc import Sequence

import torch
from torch import Tensor


def rms_norm(x: Tensor, shape: Sequence[int], weight: Tensor | None, eps: float | None) -> tuple[Tensor, Tensor]:
    """The result, and the reciprocal of the root mean square."""
    mean_square = x.float().square().mean([*range(-len(shape), 0)], keepdim=True)
    scale = (mean_square + (torch.finfo(torch.float32).eps if eps is None else eps)).rsqrt()
    normed = x * scale
    return (normed if weight is None else normed * weight).to(x.dtype).contiguous(), scale


def rms_norm_backward(
    gradient: Tensor, x: Tensor, shape: Sequence[int], scale: Tensor, weight: Tensor | None, output_mask: Sequence[bool]
) -> tuple[Tensor | None, Tensor | None]:
    """The gradients of `x` and `weight`."""
    normed = x * scale
    of_normed = gradient.float() if weight is None else gradient.float() * weight
    of_x = scale * (of_normed - normed * (of_normed * normed).mean([*range(-len(shape), 0)], keepdim=True))
    of_weight = None
    if weight is not None and output_mask[1]:
        of_weight = (gradient * normed).reshape(-1, *shape).sum(0).to(weight.dtype)
    return of_x.to(x.dtype).contiguous() if output_mask[0] else None, of_weight
