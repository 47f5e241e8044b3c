"""The cross entropy of the output head, computed in chunks of positions.

The logits of all positions and their gradient would be the largest arrays of a small model. The gradient of a chunk,
(softmax − one-hot)/N, is computed in the forward pass. torch's own `linear_cross_entropy` is not used, because it gave a
wrong loss with bf16 inputs.

N positions, V vocabulary, W width.
"""

import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from model.architectures.activation_memory import chunk_positions
from model.architectures.compiling import LayerCompiler
from model.architectures.layers.frozen_matrix import matmul, matmul_transposed
from model.architectures.layers.precision import matmul_dtype
from model.architectures.layers.token_rows import TokenRows

_CHUNK_ROWS = 1024
"""Rows of a 16-bit gradient that a CPU converts to fp32 at once. With 8192, it takes a quarter longer."""
_GPU_BLOCK_ROWS = 8192
_FP16_SHRINK = 256.0
"""The weight's gradient is a sum over a whole chunk, which could exceed the range of fp16."""


def head_logits(hidden: Tensor, weight: Tensor, *, cap: float = 0.0, token_rows: TokenRows | None = None) -> Tensor:
    """The logits [..., V] of a few positions' `hidden` [..., W], in fp32 and in RAM. See `head_loss` for the arguments."""
    rows = hidden.to(weight.device, torch.float32).reshape(-1, hidden.shape[-1])
    dtype = matmul_dtype(rows)
    logits = _logits(rows.to(dtype), _row_blocks(weight, dtype)).float().cpu()
    if token_rows is not None:
        logits[:, token_rows.ids] = (rows.cpu() @ token_rows.added_to(weight).values.cpu().T).float()
    logits = logits.reshape(*hidden.shape[:-1], -1)
    return cap * torch.tanh(logits / cap) if cap else logits


def head_loss(
    hidden: Tensor,
    weight: Tensor,
    targets: Tensor,
    compiler: LayerCompiler | None = None,
    *,
    cap: float = 0.0,
    token_rows: TokenRows | None = None,
) -> Tensor:
    """Mean cross entropy of `hidden @ weight.T` against the targets.

    Args:
        hidden: [N, W].
        weight: [V, W], fp32 or 16 bits. A frozen one may be in RAM, and is then copied to the GPU in blocks.
        targets: int64 [N]. Negative ones do not count, and at least one must not be negative.
        cap: if it is not 0, each logit x becomes cap · tanh(x / cap), as in Gemma.
        token_rows: the trained rows of a frozen `weight`.

    Returns:
        fp32 scalar.
    """
    if not torch.is_grad_enabled():
        weight = weight.detach()  # otherwise its gradient would be computed
    # A CPU skips the positions that do not count. To do that on a GPU, we would have to wait for their number.
    if targets.is_cpu and not bool((is_counted := targets >= 0).all()):
        hidden = hidden[is_counted]
        targets = targets[is_counted]
    ids, trained = (None, None) if token_rows is None else token_rows.added_to(weight)
    loss: Tensor = _ChunkedLoss.apply(hidden, weight, trained, ids, targets, compiler or LayerCompiler(), cap)
    return loss


class _ChunkedLoss(torch.autograd.Function):
    """Loss and gradients, computed chunk by chunk in the forward pass. The backward pass only scales the gradients."""

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        trained: Tensor | None,
        ids: Tensor | None,
        targets: Tensor,
        compiler: LayerCompiler,
        cap: float,
    ) -> Tensor:
        grad_hidden = torch.empty_like(hidden) if ctx.needs_input_grad[0] else None
        grad_weight = torch.zeros_like(weight, dtype=torch.float32) if ctx.needs_input_grad[1] else None
        grad_trained = torch.zeros_like(trained) if trained is not None and ctx.needs_input_grad[2] else None
        total = torch.zeros((), dtype=torch.float32, device=hidden.device)
        dtype = matmul_dtype(hidden)
        size = chunk_positions(len(weight), is_cpu=hidden.is_cpu, is_training=any(ctx.needs_input_grad))
        blocks = _row_blocks(weight.to(dtype) if weight.dtype == torch.float32 else weight, dtype)
        with torch.autocast(hidden.device.type, enabled=False):  # it would convert the weight again for every chunk
            for start in range(0, len(hidden), size):
                chunk = slice(start, start + size)
                rows = hidden[chunk].to(dtype)
                logits = _logits(rows, blocks)
                if trained is not None:
                    logits[:, ids] = (hidden[chunk].float() @ trained.T).to(dtype)
                if cap:
                    loss, grad_logits = compiler.call(_softcapped_loss, logits, targets[chunk, None], cap)
                else:
                    loss, grad_logits = compiler.call(_loss_and_gradient, logits, targets[chunk, None])
                del logits
                total += loss
                if trained is not None:
                    of_trained = grad_logits[:, ids].float()
                    grad_logits[:, ids] = 0.0
                    if grad_trained is not None:
                        grad_trained.addmm_(of_trained.T, hidden[chunk].float())
                if grad_hidden is not None:
                    grad_hidden[chunk] = _matmul_blocks(grad_logits, blocks)
                    if trained is not None:
                        grad_hidden[chunk] += of_trained @ trained
                if grad_weight is not None:
                    _add_matmul(grad_weight, grad_logits.t(), rows)
                del grad_logits  # before the next chunk needs as much memory
        ctx.save_for_backward(grad_hidden, None if grad_weight is None else grad_weight.to(weight.dtype), grad_trained)
        ctx.num_positions = (targets >= 0).sum()
        mean: Tensor = total / ctx.num_positions
        return mean

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        # In place, because the gradient of the weight is large.
        scale = grads[0] / ctx.num_positions
        return *(None if grad is None else grad.mul_(scale) for grad in ctx.saved_tensors), None, None, None, None


def _row_blocks(weight: Tensor, dtype: torch.dtype) -> Sequence[Tensor]:
    """A GPU has no room to convert a whole 16-bit head. frozen_matrix.py itself splits one that is in RAM."""
    return [weight] if weight.is_cpu or weight.dtype == dtype else torch.split(weight, _GPU_BLOCK_ROWS)


def _matmul_blocks(grad_logits: Tensor, blocks: Sequence[Tensor]) -> Tensor:
    """[N, V] times the head's weight [V, W], whose consecutive rows are `blocks`."""
    parts = torch.split(grad_logits, [len(block) for block in blocks], dim=1)
    products = (matmul(part, block) for part, block in zip(parts, blocks, strict=True))
    return functools.reduce(lambda total, product: total.float().add_(product), products)


def _add_matmul(total: Tensor, left: Tensor, right: Tensor) -> None:
    """Add `left @ right` to the fp32 matrix `total`."""
    if left.dtype == torch.float32:
        total.addmm_(left, right)
        return
    shrink = _FP16_SHRINK if left.dtype == torch.float16 else 1.0
    right = right if shrink == 1.0 else right / shrink
    size = _CHUNK_ROWS if total.is_cpu else len(total)  # a CPU makes an fp32 copy of what it adds
    for some, part in zip(torch.split(total, size), torch.split(left, size), strict=True):
        some.add_(part @ right, alpha=shrink)


def _logits(rows: Tensor, blocks: Sequence[Tensor]) -> Tensor:
    """Logits [N, V] of hidden states [N, W], in their dtype. `blocks` are consecutive rows of the head's weight."""
    products = [matmul_transposed(rows, block) for block in blocks]
    return products[0] if len(products) == 1 else torch.cat(products, dim=1)


def _loss_and_gradient(logits: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """The summed loss of logits [N, V] for int64 targets [N, 1], and its gradient, which may overwrite the logits.
    Negative targets do not count."""
    is_counted = targets >= 0
    targets = targets.clamp(min=0)
    values = logits.float()
    above_target = values.amax(dim=-1, keepdim=True) - values.gather(1, targets)
    probabilities = torch.softmax(values, dim=-1, out=values)
    # The target's probability may underflow, so use log p_target = log p_max − (logit_max − logit_target).
    loss = ((above_target - probabilities.amax(dim=-1, keepdim=True).log()) * is_counted).sum()
    grad_targets = (probabilities.gather(1, targets) - 1.0).to(logits.dtype)
    return loss, logits.copy_(probabilities).scatter_(1, targets, grad_targets).mul_(is_counted)


def _softcapped_loss(logits: Tensor, targets: Tensor, cap: float) -> tuple[Tensor, Tensor]:
    """Like `_loss_and_gradient`, for the logits cap · tanh(logits / cap)."""
    squashed = torch.tanh(logits.float() / cap)
    loss, gradient = _loss_and_gradient(cap * squashed, targets)
    return loss, logits.copy_(gradient.mul_(squashed.square_().neg_().add_(1.0)))
