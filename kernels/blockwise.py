"""A format with eight bits per value, in blocks that each have their own scale.

Pipelines use it for activations and gradients, if the run's `pipeline.codec` is q8.
"""

import torch
from torch import Tensor

from kernels.lattice import BLOCK, in_blocks, num_blocks


def q8_bytes(num_values: int) -> int:
    """Exact number of bytes of an encoded vector: 1.008 per value."""
    return num_blocks(num_values) * (2 + BLOCK)


def encode_q8(x: Tensor) -> Tensor:
    """fp32 [N] → uint8 [q8_bytes(N)].

        payload = scales (bfloat16 [B]) | codes (int8 [B, 256])        scale = max|x| / 127        value = code · scale

    Each block of 256 values has its own scale, because the rows of an activation differ by orders of magnitude. If a block
    contains infinity or NaN, the receiver decodes values that are not finite. It must check for them.
    """
    blocks = in_blocks(x)
    scales = (blocks.abs().amax(dim=1) / 127).to(torch.bfloat16)
    rounded = scales.float()[:, None]  # the scales that the receiver multiplies by
    codes = torch.where(rounded > 0.0, blocks / rounded, 0.0).round().clamp(-127, 127).nan_to_num(0.0).to(torch.int8)
    return torch.cat((scales.view(torch.uint8), codes.view(torch.uint8).reshape(-1)))


def decode_q8(payload: Tensor, num_values: int) -> Tensor:
    """uint8 [q8_bytes(N)] → fp32 [N]."""
    count = num_blocks(num_values)
    scales = payload[: 2 * count].view(torch.bfloat16).float()[:, None]
    codes = payload[2 * count :].view(torch.int8).view(count, BLOCK)
    return (codes * scales).view(-1)[:num_values]
