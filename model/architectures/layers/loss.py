"""The loss of the output head, computed in chunks of positions.

The logits of all positions and their gradient would be the largest arrays of a small model. So the gradient of a chunk
is computed in the forward pass.

N positions, V vocabulary, W width.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from kernels.cross_entropy import cross_entropies, cross_entropy
from kernels.float_matmul import add_matmul
from kernels.frozen_matrix import matmul, matmul_transposed
from model.architectures.activation_memory import chunk_positions
from model.architectures.layers.precision import matmul_dtype
from model.architectures.layers.token_rows import TokenRows
from model.data.planning import Batch

_GPU_BLOCK_ROWS = 8192

type ChunkLoss = Callable[[Tensor, slice], tuple[Tensor, Tensor]]
"""Takes the logits [n, V] of a slice of the positions, before any cap. Returns their summed loss in fp32, and its gradient
[n, V] in their dtype, which may overwrite them. There is no autograd."""


class HeadInput(NamedTuple):
    """The logits `hidden @ weight.T` of the trained positions, not yet computed. See `head_loss` for the fields."""

    hidden: Tensor
    weight: Tensor
    cap: float = 0.0
    token_rows: TokenRows | None = None

    def summed(self, chunk_loss: ChunkLoss) -> Tensor:
        """The sum of `chunk_loss` over all positions, an fp32 scalar that can be differentiated."""
        return self._losses(chunk_loss, is_summed=True)

    def cross_entropies(self, targets: Tensor) -> Tensor:
        """The fp32 cross entropy [N] of each of the `targets`, or 0 for a negative one. The head must be frozen."""
        assert not (self.weight.requires_grad and torch.is_grad_enabled())
        return self._losses(lambda logits, chunk: cross_entropies(logits, targets[chunk], self.cap), is_summed=False)

    def _losses(self, chunk_loss: ChunkLoss, *, is_summed: bool) -> Tensor:
        weight = self.weight if torch.is_grad_enabled() else self.weight.detach()  # else its gradient would be computed
        ids, trained = (None, None) if self.token_rows is None else self.token_rows.added_to(weight)
        loss: Tensor = _ChunkedLoss.apply(self.hidden, weight, trained, ids, chunk_loss, is_summed)
        return loss


type HeadLoss = Callable[[HeadInput, Batch], Tensor]
"""The summed loss of a batch (model/training/objective.py)."""


def next_token_loss(head: HeadInput, batch: Batch) -> Tensor:
    """The cross entropy, summed over the batch's targets."""
    return head_loss(head.hidden, head.weight, batch.targets, cap=head.cap, token_rows=head.token_rows)


def head_logits(hidden: Tensor, weight: Tensor, *, cap: float = 0.0, token_rows: TokenRows | None = None) -> Tensor:
    """The logits [..., V] of a few positions' `hidden` [..., W], in fp32 and on the weight's device. See `head_loss`."""
    rows = hidden.to(weight.device, torch.float32).reshape(-1, hidden.shape[-1])
    dtype = matmul_dtype(rows)
    logits = _logits(rows.to(dtype), _row_blocks(weight, dtype)).float()
    if token_rows is not None:
        with torch.autocast(rows.device.type, enabled=False):
            trained = rows @ token_rows.added_to(weight).values.to(rows.device).T
        logits.index_copy_(1, token_rows.ids_on(rows.device), trained)
    logits = logits.reshape(*hidden.shape[:-1], -1)
    return cap * torch.tanh(logits / cap) if cap else logits


def head_loss(
    hidden: Tensor,
    weight: Tensor,
    targets: Tensor,
    *,
    cap: float = 0.0,
    token_rows: TokenRows | None = None,
) -> Tensor:
    """The cross entropy of `hidden @ weight.T`, summed over the targets.

    Args:
        hidden: [N, W].
        weight: [V, W], fp32 or 16 bits. A frozen one may be in RAM, and is then copied to the GPU in blocks.
        targets: int64 [N]. Negative ones do not count.
        cap: if it is not 0, each logit x becomes cap · tanh(x / cap), as in Gemma.
        token_rows: the trained rows of a frozen `weight`.

    Returns:
        fp32 scalar.
    """
    head = HeadInput(hidden, weight, cap, token_rows)
    return head.summed(lambda logits, chunk: cross_entropy(logits, targets[chunk], cap))


class _ChunkedLoss(torch.autograd.Function):
    """Loss and gradients, computed chunk by chunk in the forward pass. The backward pass only scales the gradients.

    Unless `is_summed`, each position has its own loss, and so its own scale.
    """

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        trained: Tensor | None,
        ids: Tensor | None,
        chunk_loss: ChunkLoss,
        is_summed: bool,
    ) -> Tensor:
        grad_hidden = torch.empty_like(hidden) if ctx.needs_input_grad[0] else None
        grad_weight = torch.zeros_like(weight, dtype=torch.float32) if ctx.needs_input_grad[1] else None
        needs_rows = trained is not None and ctx.needs_input_grad[2]
        grad_rows: list[Tensor] = []  # the gradients of the logits of the trained rows
        total = torch.zeros(() if is_summed else len(hidden), dtype=torch.float32, device=hidden.device)
        dtype = matmul_dtype(hidden)
        size = chunk_positions(len(weight), is_cpu=hidden.is_cpu, is_training=any(ctx.needs_input_grad))
        blocks = _row_blocks(weight.to(dtype) if weight.dtype == torch.float32 else weight, dtype)
        with torch.autocast(hidden.device.type, enabled=False):  # it would convert the weight again for every chunk
            for start in range(0, len(hidden), size):
                chunk = slice(start, start + size)
                rows = hidden[chunk].to(dtype)
                logits = _logits(rows, blocks)
                if trained is not None and ids is not None:
                    logits.index_copy_(1, ids, (hidden[chunk].float() @ trained.T).to(dtype))
                loss, grad_logits = chunk_loss(logits, chunk)
                del logits
                (total if is_summed else total[chunk]).add_(loss)
                if ids is not None:
                    of_trained = grad_logits.index_select(1, ids).float()
                    grad_logits.scatter_(1, ids.expand(len(rows), -1), 0.0)
                    grad_rows += [of_trained] * needs_rows
                if grad_hidden is not None:
                    grad_hidden[chunk] = _matmul_blocks(grad_logits, blocks)
                    if trained is not None:
                        grad_hidden[chunk] += of_trained @ trained
                if grad_weight is not None:
                    add_matmul(grad_weight, grad_logits.t(), rows)
                del grad_logits  # before the next chunk needs as much memory
        for_rows = (torch.cat(grad_rows), hidden) if grad_rows else (None, None)
        ctx.save_for_backward(grad_hidden, None if grad_weight is None else grad_weight.to(weight.dtype), *for_rows)
        return total

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        grad_hidden, grad_weight, grad_rows, hidden = ctx.saved_tensors
        scales = grads[0][..., None]
        # In place, because the gradient of the weight is large.
        scaled = (None if grad is None else grad.mul_(scales) for grad in (grad_hidden, grad_weight))
        return *scaled, None if grad_rows is None else (grad_rows * scales).T @ hidden.float(), None, None, None


def _row_blocks(weight: Tensor, dtype: torch.dtype) -> Sequence[Tensor]:
    """A GPU has no room to convert a whole 16-bit head. frozen_matrix.py itself splits one that is in RAM."""
    return [weight] if weight.is_cpu or weight.dtype == dtype else torch.split(weight, _GPU_BLOCK_ROWS)


def _matmul_blocks(grad_logits: Tensor, blocks: Sequence[Tensor]) -> Tensor:
    """[N, V] times the head's weight [V, W], whose consecutive rows are `blocks`."""
    parts = torch.split(grad_logits, [len(block) for block in blocks], dim=1)
    products = (matmul(part, block) for part, block in zip(parts, blocks, strict=True))
    return functools.reduce(lambda total, product: total.float().add_(product), products)


def _logits(rows: Tensor, blocks: Sequence[Tensor]) -> Tensor:
    """Logits [N, V] of hidden states [N, W], in their dtype. `blocks` are consecutive rows of the head's weight."""
    products = [matmul_transposed(rows, block) for block in blocks]
    return products[0] if len(products) == 1 else torch.cat(products, dim=1)
