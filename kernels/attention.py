"""Causal attention: within each of several conversations that follow each other, and within whole sequences of plain text.

FlashAttention computes only the pairs of tokens inside each conversation. With a mask, a GPU computes all pairs of a sequence.

cuDNN's attention is faster on Hopper and Blackwell servers, but it plans anew for each shape, which takes as long as many steps.
So `select_device` turns it off, and only one large shape of plain text gets it.

N tokens, H query heads, K key/value heads, D head width.
"""

import itertools
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel

from kernels.operation import EXAMPLE_TOKENS, HALVES, Operation, Version, has_tensor_cores, is_nvidia, random_rows

_MAX_HEAD_DIM = 256
_CUDNN_GENERATIONS, _CUDNN_MAX_HEAD_DIM = (9, 10), 128
_CUDNN_MIN_TOKENS = 8192
_planned_shapes: dict[torch.device, torch.Size] = {}


def _packed_attention(
    queries: Tensor, keys: Tensor, values: Tensor, starts: Tensor, max_length: int, window: int, scale: float | None
) -> Tensor:
    """The result [N, H, D] for queries [N, H, D], and keys and values [N, K, D].

    Args:
        starts: int32, the first token of each conversation, and then N. That may be repeated.
        max_length: no conversation is longer.
        window: a token attends to at most this many tokens, including itself; 0 for no limit.
    """
    outputs = []
    for start, end in itertools.pairwise(dict.fromkeys(starts.tolist())):
        mask = torch.ones(end - start, end - start, dtype=torch.bool, device=queries.device).tril()
        mask = mask.triu(1 - window) if window else mask
        heads = [rows[None, start:end].transpose(1, 2) for rows in (queries, keys, values)]
        mixed = F.scaled_dot_product_attention(heads[0], heads[1], heads[2], mask, scale=scale, enable_gqa=True)
        outputs.append(mixed[0].transpose(0, 1))
    return torch.cat(outputs)


def flash_attention(
    queries: Tensor, keys: Tensor, values: Tensor, starts: Tensor, max_length: int, window: int, scale: float | None
) -> Tensor:
    """The fast version. Compiled code may call it directly, after `packed_attention.version_for` has found it."""
    from torch.nn.attention.varlen import varlen_attn  # only a GPU needs it

    lengths = starts, starts, max_length, max_length
    mixed = varlen_attn(queries, keys, values, *lengths, scale=scale, window_size=(window - 1, 0), enable_gqa=True)
    assert isinstance(mixed, Tensor)
    return mixed


def _takes(queries: Tensor, *others: object) -> bool:
    width = queries.shape[2]
    return queries.dtype in HALVES and width % 8 == 0 and width <= _MAX_HEAD_DIM and has_tensor_cores(queries.device)


def _example(*arguments: Any) -> tuple[Any, ...]:
    heads = (random_rows(rows, seed=seed).requires_grad_() for seed, rows in enumerate(arguments[:3]))
    starts = torch.tensor([0, 1, 50, EXAMPLE_TOKENS, EXAMPLE_TOKENS], dtype=torch.int32)
    return *heads, starts, EXAMPLE_TOKENS, 20 if arguments[5] else 0, None


packed_attention = Operation(
    _packed_attention, _example, Version("FlashAttention", flash_attention, _takes, depends_on_widths=True)
)


def _causal_attention(queries: Tensor, keys: Tensor, values: Tensor) -> Tensor:
    """The result [B, T, H, D] for B sequences of T queries, and keys and values [B, T, K, D]."""
    heads = [rows.transpose(1, 2) for rows in (queries, keys, values)]
    shares_keys = keys.shape[2] < queries.shape[2]
    mixed = F.scaled_dot_product_attention(heads[0], heads[1], heads[2], is_causal=True, enable_gqa=shares_keys)
    return mixed.transpose(1, 2)


def _with_cudnn(queries: Tensor, keys: Tensor, values: Tensor) -> Tensor:
    with sdpa_kernel([SDPBackend.CUDNN_ATTENTION, SDPBackend.FLASH_ATTENTION], set_priority=True):
        return _causal_attention(queries, keys, values)


def _is_planned_shape(queries: Tensor, *others: Tensor) -> bool:
    """The first large shape in training is that of a full micro-batch."""
    is_large = queries.shape[:2].numel() >= _CUDNN_MIN_TOKENS and queries.shape[3] <= _CUDNN_MAX_HEAD_DIM
    if not (is_large and queries.requires_grad and queries.dtype in HALVES and is_nvidia(queries)):
        return False
    is_server = torch.cuda.get_device_capability(queries.device)[0] in _CUDNN_GENERATIONS
    return is_server and _planned_shapes.setdefault(queries.device, queries.shape) == queries.shape


causal_attention = Operation(
    _causal_attention,
    lambda *heads: [random_rows(rows[0], seed=seed).detach()[None].requires_grad_() for seed, rows in enumerate(heads)],
    Version("cuDNN", _with_cudnn, _is_planned_shape, depends_on_widths=True),
)
