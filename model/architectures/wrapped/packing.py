"""Lets the attention layers of `transformers` use `packed_attention`.

`transformers` itself needs the package flash-attn for that, which most users would have to compile. It hands unknown arguments
of a model down to its attention function. So its function `sdpa` is wrapped by one that looks for an argument of ours.
"""

import functools
from typing import Any

import torch
from torch import Tensor, nn

from model.architectures.layers.packed_attention import PackedConversations, attend_within
from model.architectures.wrapped.network import run_network
from model.data.planning import Batch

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

    def without_mask(*arguments: Any, conversations: Tensor | None = None, **options: Any) -> Any:
        are_plain.append(conversations is positions)
        return masked(*arguments[:4], None, **options)

    ALL_ATTENTION_FUNCTIONS["sdpa"] = compare
    try:
        run_network(network, ids, position_ids=positions)
        ALL_ATTENTION_FUNCTIONS["sdpa"] = without_mask
        run_network(network, ids, position_ids=positions, attention_mask=_no_mask(ids), conversations=positions)
    except TypeError, ValueError, RuntimeError, IndexError:  # it reads the mask itself
        return False
    finally:
        ALL_ATTENTION_FUNCTIONS["sdpa"] = masked
    # A family without support for FlashAttention may have masks that only a much longer text would show.
    return bool(network._supports_flash_attn and are_plain and all(are_plain))


def kernel_options(batch: Batch, *, needs_mask: bool) -> dict[str, Any]:
    """The options of `run_network` with which a model that `has_plain_attention` uses the `starts` of a batch."""
    _wrap_sdpa()
    return {
        "conversations": PackedConversations.of_batch(batch),
        "attention_mask": None if needs_mask else _no_mask(batch.ids),
    }


def _no_mask(ids: Tensor) -> Tensor:
    """`transformers` passes on a mask with four axes. To make its own, it would wait for a GPU, and need memory for all pairs."""
    return ids.new_empty((1, 1, 1, 1), dtype=torch.bool)


@functools.cache
def _wrap_sdpa() -> None:
    from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

    masked = ALL_ATTENTION_FUNCTIONS["sdpa"]

    def attend(
        module: nn.Module, query: Tensor, key: Tensor, value: Tensor, attention_mask: Tensor | None, **options: Any
    ) -> Any:
        if (conversations := options.pop("conversations", None)) is None:
            return masked(module, query, key, value, attention_mask, **options)
        conversations = conversations._replace(window=options.get("sliding_window") or 0)
        rows = (heads.transpose(1, 2).flatten(0, 1) for heads in (query, key, value))
        mixed = attend_within(conversations, *rows, scale=options.get("scaling"))
        return torch.unflatten(mixed, 0, (query.shape[0], -1)), None

    ALL_ATTENTION_FUNCTIONS["sdpa"] = attend
