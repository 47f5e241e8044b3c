"""Splits the joined projection of attention into queries, keys and values, and rotates the first two (arXiv 2104.09864).

N tokens, H query heads, K key/value heads, D head width.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from kernels.operation import HALVES, Operation, in_triton, random_like, random_rows


def rotation_tables(angles: Tensor) -> tuple[Tensor, Tensor]:
    """Cosine and signed sine [..., D] for the `angles` [..., D / 2].

    A pair (a, b) is rotated to (a·cos − b·sin, b·cos + a·sin), where a is in the first half of a head and b in the
    second. The first half of the sine table is negated, so that the rotation needs no other sign.
    """
    cos, sin = angles.cos(), angles.sin()
    return torch.cat((cos, cos), dim=-1), torch.cat((-sin, sin), dim=-1)


def _split_heads(
    heads: Tensor, cos: Tensor, sin: Tensor, q_weight: Tensor | None, k_weight: Tensor | None, eps: float, num_keys: int
) -> tuple[Tensor, ...]:
    """Queries [N, H, D], keys and values [N, K, D] from `heads` [N, H + 2·K, D].

    Args:
        cos, sin: the `rotation_tables`, fp32 [N, 1, D].
        q_weight, k_weight: with weights [D], each head is normalised before it is rotated.
    """
    queries, keys, values = heads.split_with_sizes([heads.shape[1] - 2 * num_keys, num_keys, num_keys], dim=1)
    cos, sin = cos.to(heads.dtype), sin.to(heads.dtype)
    return _rotate(queries, cos, sin, q_weight, eps), _rotate(keys, cos, sin, k_weight, eps), values


def _rotate(x: Tensor, cos: Tensor, sin: Tensor, norm_weight: Tensor | None, eps: float) -> Tensor:
    if norm_weight is not None:
        x = F.rms_norm(x, norm_weight.shape, norm_weight.to(x.dtype), eps).to(x.dtype)
    first, second = x.chunk(2, dim=-1)
    return torch.addcmul(x * cos, torch.cat((second, first), dim=-1), sin)


def _example(heads: Tensor, cos: Tensor, sin: Tensor, *others: Any) -> tuple[Any, ...]:
    weights = (
        None if weight is None else random_like(weight, len(weight), seed=seed)
        for seed, weight in enumerate(others[:2])
    )
    return random_rows(heads), *rotation_tables(random_rows(cos, seed=2)[..., ::2]), *weights, *others[2:]


def _is_training_in_16_bits(heads: Tensor, *others: object) -> bool:
    return heads.dtype in HALVES and torch.is_grad_enabled()


split_heads = Operation(_split_heads, _example, in_triton("rotary.split_heads", _is_training_in_16_bits))
