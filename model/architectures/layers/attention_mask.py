"""Which keys a query may attend to, where that is not simply every key up to its own.

Packed conversations, a sliding window and cached tokens all give each query one range of keys, which ends at the query
itself. In a prefix tree, its keys are itself and its ancestors.

All layers share one mask. It already has the form that torch's kernels need, because they would keep a
converted copy for each layer: it is additive, has the dtype of the queries, and its rows are aligned.

B sequences, T tokens, S keys (the cached tokens and T).
"""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from model.architectures.activation_memory import ATTENTION_BLOCK
from model.architectures.layers.packed_attention import PackedConversations
from model.architectures.layers.precision import matmul_dtype

_ALIGNMENT = 32
"""Rows of a mask, and the keys of a block, begin at multiples of this. A CPU prepares a kernel for each shape."""


@dataclass(frozen=True)
class AttentionMask:
    """The mask of one forward pass.

    Attributes:
        bias: [B or 1, 1, T, S], which is added to the scores: 0 where a query may attend, and −∞ elsewhere.
        block_keys: on a CPU, the keys that each block of queries needs, as a slice or as int64 indices.
    """

    bias: Tensor
    block_keys: tuple[slice | Tensor, ...]


Mask = AttentionMask | PackedConversations | None
"""What the layers get. With None, attention is causal and has no other limit."""


def attention_mask(hidden: Tensor, *, positions: Tensor | None, window: int, num_cached: int) -> AttentionMask | None:
    """The mask for the layers that get `hidden` [B, T, width]; None if plain causal attention needs none.

    Args:
        positions: int64 [B, T], the position of each token in its conversation; None for plain text.
        window: a token attends to at most this many tokens, including itself; 0 for no limit.
    """
    num_tokens = hidden.shape[1]
    num_keys = num_cached + num_tokens
    has_window = 0 < window < num_keys
    if positions is None and not has_window and (num_cached == 0 or num_tokens == 1):
        return None
    keys = torch.arange(_ALIGNMENT * math.ceil(num_keys / _ALIGNMENT), device=hidden.device)
    last = keys[None, num_cached:num_keys]
    num_earlier = last if positions is None else positions
    first = last - (num_earlier.clamp(max=window - 1) if has_window else num_earlier)
    bias = hidden.new_zeros((len(first), num_tokens, len(keys)), dtype=matmul_dtype(hidden))
    bias.masked_fill_(keys < first[..., None], -math.inf)
    bias.masked_fill_(keys > last[..., None], -math.inf)
    # The first query of a block has its earliest key.
    first_keys = first[:, ::ATTENTION_BLOCK].amin(dim=0).tolist() if hidden.is_cpu else []
    spans = (slice(key - key % _ALIGNMENT, (block + 1) * ATTENTION_BLOCK) for block, key in enumerate(first_keys))
    return AttentionMask(bias[:, None, :, :num_keys], tuple(spans))


def tree_mask(hidden: Tensor, *, ends: Tensor, positions: Tensor, window: int) -> AttentionMask:
    """The mask for the layers that get `hidden` [1, T, width] of a prefix tree, on a CPU. See `Batch` for the arguments."""
    keys = torch.arange(len(ends))
    is_visible = (keys <= keys[:, None]) & (keys[:, None] < ends)
    if window:
        is_visible &= positions.T - window < positions
    bias = hidden.new_zeros(is_visible.shape, dtype=matmul_dtype(hidden)).masked_fill_(~is_visible, -math.inf)
    block_keys: list[slice | Tensor] = [slice(0, ATTENTION_BLOCK)]
    for start in range(ATTENTION_BLOCK, len(keys), ATTENTION_BLOCK):
        # The earlier keys of a block are ancestors of its first query. Masked ones fill them up to an aligned number.
        is_needed = is_visible[start : start + ATTENTION_BLOCK, :start].any(dim=0)
        count = _ALIGNMENT * math.ceil(int(is_needed.sum()) / _ALIGNMENT)
        earlier = is_needed.argsort(descending=True, stable=True)[:count]
        block_keys.append(torch.cat((earlier, keys[start : start + ATTENTION_BLOCK])))
    return AttentionMask(bias[None, None], tuple(block_keys))


def batch_mask(
    hidden: Tensor, *, texts: Tensor, positions: Tensor, window: int, queries: Tensor | None = None
) -> AttentionMask:
    """The mask for `hidden` [1, T, width] of T tokens in a cache that several texts share.

    Args:
        texts: int64 [S], the number of each token's text; negative for a prefix that is common to all.
        positions: int64 [S], the position of each token in its text.
        queries: int64 [T], the places of these tokens in the cache; by default the last ones.
    """
    places = slice(-hidden.shape[1], None) if queries is None else queries
    distances = positions[places, None] - positions
    is_visible = ((texts == texts[places, None]) | (texts < 0)) & (distances >= 0)
    if window:
        is_visible &= distances < window
    shape = len(is_visible), _ALIGNMENT * math.ceil(len(texts) / _ALIGNMENT)
    bias = hidden.new_zeros(shape, dtype=matmul_dtype(hidden))[:, : len(texts)]
    return AttentionMask(bias.masked_fill_(~is_visible, -math.inf)[None, None], ())
