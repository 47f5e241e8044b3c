"""Stochastic rounding, for weights in bf16."""

import torch
from torch import Tensor

_CHUNK_VALUES = 1 << 20


def write_rounded(target: Tensor, values: Tensor) -> None:
    """Replace a tensor by fp32 values. If it is in bf16, round up or down at random, with probabilities that keep the
    mean. Rounding to nearest would drop small changes."""
    if target.dtype == torch.bfloat16:
        bits = values.view(torch.int32)  # bf16 has the upper 16 of these bits
        values = ((bits + torch.randint_like(bits, 1 << 16)) & -(1 << 16)).view(torch.float32)
    target.copy_(values.to(target.dtype))  # a copy from a GPU would convert them on the CPU


def copy_rounded(target: Tensor, values: Tensor) -> None:
    """Like `write_rounded`, for long vectors of any dtype and device. It needs memory only for a chunk.

    Weights are loaded in this way too. Rounding to nearest would turn most fine-tuned weights back into the pretrained ones.
    """
    chunks = (torch.split(vector, _CHUNK_VALUES) for vector in (target, values.view(target.shape)))
    for chunk, new in zip(*chunks, strict=True):
        write_rounded(chunk, new.float())
