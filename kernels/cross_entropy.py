"""The cross entropy of some logits together with its gradient, softmax − one-hot, which overwrites them.

torch's own `linear_cross_entropy` is not used, because it gave a wrong loss with bf16 inputs.

N positions, V vocabulary.
"""

import torch
from torch import Tensor

from kernels.operation import HALVES, Operation, in_triton, random_like


def cross_entropies(logits: Tensor, targets: Tensor, cap: float) -> tuple[Tensor, Tensor]:
    """The losses [N] of `logits` [N, V] in fp32, and the gradient of their sum. There is no autograd.

    Args:
        targets: int64 [N]. Negative ones do not count.
        cap: if it is not 0, each logit x becomes cap · tanh(x / cap), as in Gemma.
    """
    if cap:
        squashed = torch.tanh(logits.float() / cap)
        loss, gradient = cross_entropies(cap * squashed, targets, 0.0)
        return loss, logits.copy_(gradient.mul_(squashed.square_().neg_().add_(1.0)))
    is_counted = targets[:, None] >= 0
    targets = targets[:, None].clamp(min=0)
    values = logits.float()
    above_target = values.amax(dim=-1, keepdim=True) - values.gather(1, targets)
    probabilities = torch.softmax(values, dim=-1, out=values)
    # The target's probability may underflow, so use log p_target = log p_max − (logit_max − logit_target).
    loss = ((above_target - probabilities.amax(dim=-1, keepdim=True).log()) * is_counted)[:, 0]
    grad_targets = (probabilities.gather(1, targets) - 1.0).to(logits.dtype)
    return loss, logits.copy_(probabilities).scatter_(1, targets, grad_targets).mul_(is_counted)


def _cross_entropy(logits: Tensor, targets: Tensor, cap: float) -> tuple[Tensor, Tensor]:
    """Like `cross_entropies`, with the summed loss."""
    losses, gradient = cross_entropies(logits, targets, cap)
    return losses.sum(), gradient


def _example(logits: Tensor, targets: Tensor, cap: float) -> tuple[Tensor, Tensor, float]:
    width = logits.shape[1]
    targets = torch.tensor([0, -1, width // 2, width - 1])
    return 4 * random_like(logits, len(targets), width), targets, cap


cross_entropy = Operation(
    _cross_entropy, _example, in_triton("cross_entropy.cross_entropy", lambda logits, *others: logits.dtype in HALVES)
)
