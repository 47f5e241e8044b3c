"""Attention for packed conversations with FlashAttention for sequences of variable length (torch's `varlen_attn`).

It computes only the pairs of tokens inside each conversation. With a mask, a GPU computes all pairs of a sequence.
Before its first use, the kernel is compared with masked attention on the CPU. If it is missing or wrong, the mask is used.

B sequences, T tokens, H query heads, K key/value heads, D head width.
"""

import logging
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from model.architectures.layers.precision import matmul_dtype
from model.data.batch_format import conversation_starts
from protocol.errors import is_out_of_memory

logger = logging.getLogger(__name__)

_DEVICE_TYPES = ("cuda",)
_WRONG_RESULTS = "FlashAttention gives wrong results on %s, so slower code replaces it; update torch"
_MAX_HEAD_DIM = 256
_TOLERANCE = 0.05
"""The largest relative error of the check. Rounding to bf16 causes less than 0.01."""

_works_on: dict[tuple[torch.device, torch.dtype], bool] = {}


class PackedConversations(NamedTuple):
    """The conversations of a batch.

    Attributes:
        starts: see `conversation_starts`.
        window: a token attends to at most this many tokens, including itself; 0 for no limit.
    """

    starts: Tensor
    window: int = 0


def packed_conversations(positions: Tensor, *, window: int = 0) -> PackedConversations | None:
    """The argument of `packed_attention` for these `packed_positions`; None if the device or the precision has no kernel."""
    dtype = matmul_dtype(positions.new_empty(0, dtype=torch.float32))
    if positions.device.type not in _DEVICE_TYPES or dtype == torch.float32 or not has_kernel(positions.device, dtype):
        return None
    starts = conversation_starts(positions)
    torch._dynamo.maybe_mark_dynamic(
        starts, 0
    )  # otherwise the layers would be compiled again for each number of conversations
    return PackedConversations(starts, window)


def fits_kernel(head_dim: int) -> bool:
    """Whether `packed_attention` takes heads of this width."""
    return head_dim % 8 == 0 and head_dim <= _MAX_HEAD_DIM


def packed_attention(
    queries: Tensor, keys: Tensor, values: Tensor, conversations: PackedConversations, *, scale: float | None = None
) -> Tensor:
    """Causal attention of queries [B, H, T, D] to keys and values [B, K, T, D] of their own conversation."""
    from torch.nn.attention.varlen import varlen_attn  # only a GPU needs it

    batch, _, tokens, _ = queries.shape
    rows = [heads.to(matmul_dtype(queries)).transpose(1, 2).flatten(0, 1) for heads in (queries, keys, values)]
    starts, window = conversations
    mixed = varlen_attn(
        rows[0],
        rows[1],
        rows[2],
        starts,
        starts,
        tokens,
        tokens,
        scale=scale,
        window_size=(window - 1, 0),
        enable_gqa=True,
    )
    assert isinstance(mixed, Tensor)
    return mixed.view(batch, tokens, *mixed.shape[1:]).transpose(1, 2)


def has_kernel(device: torch.device, dtype: torch.dtype) -> bool:
    """Whether the kernel gives correct results and gradients on this device. The first call tries it, and may warn."""
    if (device, dtype) not in _works_on:
        _works_on[device, dtype] = _works(device, dtype)
    return _works_on[device, dtype]


def is_to_blame(dtype: torch.dtype, passes_check: Callable[[], bool]) -> bool:
    """Call this after a model has failed its check. If it passes without the kernel, this warns and turns the kernel off."""
    in_use = [key for key, works in _works_on.items() if works and key[1] == dtype]
    _works_on.update(dict.fromkeys(in_use, False))
    is_cause = False
    try:
        is_cause = bool(in_use) and passes_check()
    finally:
        _works_on.update(dict.fromkeys(in_use, not is_cause))
    if is_cause:
        logger.warning(_WRONG_RESULTS, in_use[0][0])
    return is_cause


def _works(device: torch.device, dtype: torch.dtype) -> bool:
    try:
        with torch.enable_grad(), torch.autocast(device.type, enabled=False):
            error = max(_error(device, dtype, window=window) for window in (0, 20))
    except Exception as failure:  # old GPUs, and versions of torch without it or with other arguments
        if is_out_of_memory(failure):
            raise
        return False
    if not error <= _TOLERANCE:
        logger.warning(_WRONG_RESULTS, device)
    return error <= _TOLERANCE


def _error(device: torch.device, dtype: torch.dtype, *, window: int) -> float:
    generator = torch.Generator().manual_seed(0)
    heads = [torch.randn(1, num_heads, 200, 64, generator=generator, requires_grad=True) for num_heads in (4, 2, 2)]
    starts = torch.tensor([0, 1, 50, 200, 200], dtype=torch.int32)
    numbers = torch.arange(200)
    conversation = torch.bucketize(numbers, starts, right=True)
    distances = numbers[:, None] - numbers
    mask = (conversation[:, None] == conversation) & (distances >= 0) & (distances < (window or len(numbers)))
    expected = F.scaled_dot_product_attention(heads[0], heads[1], heads[2], attn_mask=mask, enable_gqa=True)
    queries, keys, values = (tensor.to(device, dtype) for tensor in heads)
    found = packed_attention(queries, keys, values, PackedConversations(starts.to(device), window)).float().cpu()
    results = [[output, *torch.autograd.grad(output.square().sum(), heads)] for output in (found, expected)]
    errors = [(ours - plain).norm() / plain.norm() for ours, plain in zip(*results, strict=True)]
    return float(torch.stack(errors).detach().nan_to_num(torch.inf).max())
