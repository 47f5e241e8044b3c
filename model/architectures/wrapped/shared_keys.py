"""Makes `transformers` repeat shared keys and values where torch's fused attention kernels need that.

Without a mask it passes `enable_gqa`, whatever the GPU and the dtype (its issue 48633). torch then silently uses plain
operations, which keep all attention weights.
"""

import functools
from typing import Any

import torch
from torch import Tensor

from model.architectures.layers.attention import takes_shared_keys


@functools.cache
def repeat_keys_where_needed() -> None:
    """From now on, this holds for all models of `transformers` in this process."""
    from transformers.integrations import sdpa_attention

    theirs = sdpa_attention.use_gqa_in_sdpa

    def shares_keys(mask: Tensor | None, key: Tensor, *others: Any) -> bool:
        kind = key.device.type
        dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else key.dtype
        return takes_shared_keys(key.device, dtype, has_mask=mask is not None) and theirs(mask, key, *others)

    sdpa_attention.use_gqa_in_sdpa = shares_keys
