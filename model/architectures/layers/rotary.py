"""Rotary position embedding (arXiv 2104.09864).

B sequences, T tokens, D head width.
"""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from kernels.rotary import rotation_tables
from protocol.run.manifest import ModelSpec


@dataclass(frozen=True)
class RotaryTables:
    """The `rotation_tables`, each fp32 [B · T, 1, D]."""

    cos: Tensor
    sin: Tensor


def rotary_frequencies(config: ModelSpec) -> Tensor:
    """The angle per token of each pair, fp32 [D / 2] in RAM."""
    exponents = torch.arange(0, config.head_dim, 2, dtype=torch.float32, device="cpu") / config.head_dim
    return scale_frequencies(1.0 / (config.rope_theta**exponents), config.rope_factor)


def rotary_tables(frequencies: Tensor, positions: Tensor) -> RotaryTables:
    """The tables for int64 `positions` [B, T]. Each pass computes its own, because those of a whole context can take gigabytes."""
    return RotaryTables(*rotation_tables(positions.reshape(-1, 1, 1) * frequencies))


def scale_frequencies(inverse: Tensor, factor: float) -> Tensor:
    """Llama 3.1's rotary angles per token for contexts beyond 8192 tokens.

    Angles with a period of more than 8192 tokens are divided by `factor`. Those with a period below 2048 stay as they
    are. Between the two, both are mixed.
    """
    periods = 8192 * inverse / (2 * math.pi)  # in 8192 tokens
    fraction = ((periods - 1.0) / 3.0).clamp(0.0, 1.0)
    return (1.0 - fraction) * inverse / factor + fraction * inverse
