"""One step of AdamW (arXiv 1711.05101). Its settings are a tensor, so that a captured graph can be replayed with other ones."""

from typing import Any

import torch
from torch import Tensor

from kernels.operation import Operation, Version, in_triton, random_rows


def _adamw(
    weights: Tensor, gradient: Tensor, mean: Tensor, mean_square: Tensor, step: Tensor, settings: Tensor, eps: float
) -> None:
    """Change the fp32 vectors `weights`, `mean` and `mean_square`.

    Args:
        step: the number of this step, from 1, as an fp32 scalar.
        settings: fp32 [4], the learning rate, the weight decay, β₁ and β₂.
    """
    lr, weight_decay, beta1, beta2 = settings
    mean.lerp_(gradient, 1 - beta1)
    mean_square.lerp_(gradient.square(), 1 - beta2)
    root = mean_square.sqrt().mul_((1 - beta2**step).rsqrt()).add_(eps)
    weights.mul_(1 - lr * weight_decay).addcdiv_(mean, root.mul_((beta1**step - 1) / lr))


def _fused(
    weights: Tensor, gradient: Tensor, mean: Tensor, mean_square: Tensor, step: Tensor, settings: Tensor, eps: float
) -> None:
    """Only a CPU can read the settings without a wait."""
    numbers = dict(zip(("lr", "weight_decay", "beta1", "beta2"), settings.tolist(), strict=True))
    torch._fused_adamw_(
        [weights], [gradient], [mean], [mean_square], [], [step], eps=eps, amsgrad=False, maximize=False, **numbers
    )


def _example(weights: Tensor, *others: Any) -> tuple[Any, ...]:
    values, gradient, mean, root = (random_rows(weights.detach(), seed=seed) for seed in range(4))
    return values, gradient, mean, root.square(), torch.tensor(3.0), torch.tensor([0.5, 0.4, 0.6, 0.7]), others[-1]


adamw = Operation(
    _adamw,
    _example,
    in_triton("adamw.adamw", lambda *arguments: True),
    Version("torch", _fused, lambda weights, *others: weights.is_cpu),
)
