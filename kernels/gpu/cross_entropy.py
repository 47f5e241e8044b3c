"""`cross_entropy` (kernels/cross_entropy.py) in one kernel, which reads each row of logits twice and overwrites it."""

import torch
import triton
import triton.language as tl
from torch import Tensor

_MAX_BLOCK = 16384


@triton.jit
def _capped(logits, CAP: tl.constexpr):
    if CAP > 0:
        logits = CAP * (2 * tl.sigmoid(2 * logits / CAP) - 1)
    return logits


@triton.jit
def _cross_entropy(logits, targets, losses, CAP: tl.constexpr, WIDTH: tl.constexpr, BLOCK: tl.constexpr):
    row = logits + tl.program_id(0).to(tl.int64) * WIDTH
    target = tl.load(targets + tl.program_id(0)).to(tl.int32)
    largest = -float("inf")
    total = 0.0
    for start in range(0, WIDTH, BLOCK):
        columns = start + tl.arange(0, BLOCK)
        values = _capped(tl.load(row + columns, columns < WIDTH, 0.0).to(tl.float32), CAP)
        values = tl.where(columns < WIDTH, values, -float("inf"))
        new_largest = tl.maximum(largest, tl.max(values))
        total = total * tl.exp(largest - new_largest) + tl.sum(tl.exp(values - new_largest))
        largest = new_largest
    of_target = _capped(tl.load(row + tl.maximum(target, 0)).to(tl.float32), CAP)
    log_total = largest + tl.log(total)
    tl.store(losses + tl.program_id(0), tl.where(target >= 0, log_total - of_target, 0.0))
    tl.debug_barrier()  # no thread may overwrite the target's logit before all have read it
    for start in range(0, WIDTH, BLOCK):
        columns = start + tl.arange(0, BLOCK)
        values = _capped(tl.load(row + columns, columns < WIDTH, 0.0).to(tl.float32), CAP)
        grad = tl.exp(values - log_total) - (columns == target).to(tl.float32)
        if CAP > 0:
            grad *= 1 - (values / CAP) * (values / CAP)
        tl.store(row + columns, tl.where(target >= 0, grad, 0.0), columns < WIDTH)


def cross_entropy(logits: Tensor, targets: Tensor, cap: float) -> tuple[Tensor, Tensor]:
    logits = logits.contiguous()
    losses = logits.new_empty(len(logits), dtype=torch.float32)
    block = min(triton.next_power_of_2(logits.shape[1]), _MAX_BLOCK)
    _cross_entropy[(len(logits),)](
        logits, targets.contiguous(), losses, cap, logits.shape[1], block, num_warps=min(max(block // 1024, 1), 16)
    )
    return losses.sum(), logits
