"""Lets the attention layers of `transformers` use `packed_attention`.

`transformers` itself needs the package flash-attn for that, which most users would have to compile. It hands unknown arguments
of a model down to its attention function. So its function `sdpa` is wrapped by one that looks for an argument of ours.
"""

import functools
from typing import Any

import torch
from torch import Tensor, nn

from model.architectures.layers.packed_attention import fits_kernel, packed_attention, packed_conversations
from model.architectures.wrapped.network import run_network

_OTHER_SCORES = "position_bias", "s_aux", "softcap"
"""These arguments change the scores in ways that the kernel lacks."""


def has_plain_attention(network: Any, ids: Tensor, positions: Tensor) -> bool:
    """Whether `packed_attention` would compute what each layer does for `ids` [1, T], which must exceed any sliding window.

    The kernel gets a layer's argument `sliding_window`, and not its mask. In some families these two differ.
    """
    from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

    masked = ALL_ATTENTION_FUNCTIONS["sdpa"]
    distances = torch.arange(ids.shape[1])[:, None] - torch.arange(ids.shape[1])
    in_conversation = (distances >= 0) & (distances <= positions.T)
    are_plain = []

    def compare(
        module: nn.Module, query: Tensor, key: Tensor, value: Tensor, attention_mask: Tensor | None, **options: Any
    ) -> Any:
        expected = in_conversation & (distances < (options.get("sliding_window") or ids.shape[1]))
        has_that_mask = attention_mask is not None and attention_mask.tolist() == expected[None, None].tolist()
        are_plain.append(has_that_mask and all(options.get(name) is None for name in _OTHER_SCORES))
        return masked(module, query, key, value, attention_mask, **options)

    ALL_ATTENTION_FUNCTIONS["sdpa"] = compare
    try:
        run_network(network, ids, position_ids=positions)
    finally:
        ALL_ATTENTION_FUNCTIONS["sdpa"] = masked
    # A family without support for FlashAttention may have masks that only a much longer text would show.
    return bool(network._supports_flash_attn and are_plain and all(are_plain))


def kernel_options(positions: Tensor) -> dict[str, Any]:
    """The options of `run_network` with which a model that `has_plain_attention` uses the kernel, if its device has one."""
    if (conversations := packed_conversations(positions)) is None:
        return {}
    _wrap_sdpa()
    return {"conversations": conversations}


@functools.cache
def _wrap_sdpa() -> None:
    from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

    masked = ALL_ATTENTION_FUNCTIONS["sdpa"]

    def attend(
        module: nn.Module, query: Tensor, key: Tensor, value: Tensor, attention_mask: Tensor | None, **options: Any
    ) -> Any:
        conversations = options.pop("conversations", None)
        has_kernel = query.shape[2:] == key.shape[2:] == value.shape[2:] and fits_kernel(query.shape[-1])
        if conversations is None or not has_kernel:
            return masked(module, query, key, value, attention_mask, **options)
        conversations = conversations._replace(window=options.get("sliding_window") or 0)
        return packed_attention(query, key, value, conversations, scale=options.get("scaling")).transpose(1, 2), None

    ALL_ATTENTION_FUNCTIONS["sdpa"] = attend
