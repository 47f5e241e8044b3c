"""Rotary position embedding (arXiv 2104.09864).

B sequences, T tokens, D head width.
"""

import math
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional as F

from protocol.run.manifest import ModelSpec


@dataclass(frozen=True)
class RotaryTables:
    """Cosine and signed sine, each fp32 [T, 1, D], for the positions of T tokens."""

    cos: Tensor
    sin: Tensor


def rotary_frequencies(config: ModelSpec) -> Tensor:
    """The angle per token of each pair, fp32 [D / 2] in RAM."""
    exponents = torch.arange(0, config.head_dim, 2, dtype=torch.float32, device="cpu") / config.head_dim
    return scale_frequencies(1.0 / (config.rope_theta**exponents), config.rope_factor)


def rotary_tables(frequencies: Tensor, positions: Tensor) -> RotaryTables:
    """The tables for int64 `positions` [T]. Each pass computes its own, because those of the whole context can take gigabytes.

    A pair (a, b) is rotated to (a·cos − b·sin, b·cos + a·sin), where a is in the first half of a head and b in the
    second. The first half of the sine table is negated, so that `rotate` needs no other sign.
    """
    angles = positions[:, None, None] * frequencies
    cos, sin = angles.cos(), angles.sin()
    return RotaryTables(torch.cat((cos, cos), dim=-1), torch.cat((-sin, sin), dim=-1))


def scale_frequencies(inverse: Tensor, factor: float) -> Tensor:
    """Llama 3.1's rotary angles per token for contexts beyond 8192 tokens.

    Angles with a period of more than 8192 tokens are divided by `factor`. Those with a period below 2048 stay as they
    are. Between the two, both are mixed.
    """
    periods = 8192 * inverse / (2 * math.pi)  # in 8192 tokens
    fraction = ((periods - 1.0) / 3.0).clamp(0.0, 1.0)
    return (1.0 - fraction) * inverse / factor + fraction * inverse


def rotate(x: Tensor, cos: Tensor, sin: Tensor, norm_weight: Tensor | None, eps: float) -> Tensor:
    """Rotate the pairs of x [B, T, heads, D] by the angles of their positions. With a weight [D], normalise x first."""
    if norm_weight is not None:
        x = F.rms_norm(x, norm_weight.shape, norm_weight.to(x.dtype), eps).to(x.dtype)
    first, second = x.chunk(2, dim=-1)
    return torch.addcmul(x * cos.to(x.dtype), torch.cat((second, first), dim=-1), sin.to(x.dtype))
