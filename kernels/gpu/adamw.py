"""`adamw` (kernels/adamw.py) in one kernel. torch's fused one takes its decay rates as Python numbers, which a graph freezes."""

import triton
import triton.language as tl
from torch import Tensor

_BLOCK = 1024


@triton.jit
def _adamw(weights, gradient, mean, mean_square, step, settings, eps, size, BLOCK: tl.constexpr):
    places = tl.program_id(0).to(tl.int64) * BLOCK + tl.arange(0, BLOCK)
    inside = places < size
    lr, weight_decay = tl.load(settings), tl.load(settings + 1)
    beta1, beta2 = tl.load(settings + 2), tl.load(settings + 3)
    grad = tl.load(gradient + places, inside)
    first = beta1 * tl.load(mean + places, inside) + (1 - beta1) * grad
    second = beta2 * tl.load(mean_square + places, inside) + (1 - beta2) * grad * grad
    tl.store(mean + places, first, inside)
    tl.store(mean_square + places, second, inside)
    first /= 1 - tl.exp(tl.load(step) * tl.log(beta1))
    second /= 1 - tl.exp(tl.load(step) * tl.log(beta2))
    decayed = tl.load(weights + places, inside) * (1 - lr * weight_decay)
    tl.store(weights + places, decayed - lr * first / (tl.sqrt(second) + eps), inside)


def adamw(
    weights: Tensor, gradient: Tensor, mean: Tensor, mean_square: Tensor, step: Tensor, settings: Tensor, eps: float
) -> None:
    size = len(weights)
    _adamw[(triton.cdiv(size, _BLOCK),)](weights, gradient, mean, mean_square, step, settings, eps, size, _BLOCK)
