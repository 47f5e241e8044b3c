"""Which keys a query may attend to, where that is not simply every key up to its own.

Packed conversations, a sliding window and cached tokens all give each query one range of keys, which ends at the query
itself. All layers share one mask. It already has the form that torch's kernels need, because they would keep a
converted copy for each layer: it is additive, has the dtype of the queries, and its rows are aligned.

B sequences, T tokens, S keys (the cached tokens and T).
"""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from model.architectures.activation_memory import ATTENTION_BLOCK
from model.architectures.layers.precision import product_dtype

_ALIGNMENT = 32
"""Rows of a mask, and the keys of a block, begin at multiples of this. A CPU prepares a kernel for each shape."""


@dataclass(frozen=True)
class AttentionMask:
    """The mask of one forward pass.

    Attributes:
        bias: [B or 1, 1, T, S], which is added to the scores: 0 where a query may attend, and −∞ elsewhere.
        first_keys: on a CPU, for each block of queries, the number of keys at the beginning that it can skip.
    """

    bias: Tensor
    first_keys: tuple[int, ...]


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
    bias = hidden.new_zeros((len(first), num_tokens, len(keys)), dtype=product_dtype(hidden))
    bias.masked_fill_(keys < first[..., None], -math.inf)
    bias.masked_fill_(keys > last[..., None], -math.inf)
    # The first query of a block has its earliest key.
    first_keys = first[:, ::ATTENTION_BLOCK].amin(dim=0).tolist() if hidden.is_cpu else []
    return AttentionMask(bias[:, None, :, :num_keys], tuple(key - key % _ALIGNMENT for key in first_keys))
