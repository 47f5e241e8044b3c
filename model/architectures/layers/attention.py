"""Causal grouped-query attention.

B sequences, T tokens, W width, H query heads, K key/value heads, D head width.
"""

import math
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from kernels.attention import causal_attention
from kernels.rotary import split_heads
from model.architectures.activation_memory import ATTENTION_BLOCK, MAX_BLOCKED_TOKENS
from model.architectures.layers.attention_mask import AttentionMask, Mask
from model.architectures.layers.linear import Linear, project
from model.architectures.layers.norm import RMSNorm
from model.architectures.layers.packed_attention import PackedConversations, attend_within
from model.architectures.layers.precision import matmul_dtype
from model.architectures.layers.rotary import RotaryTables
from protocol.run.manifest import ModelSpec


class KeyValueCache:
    """Rotated keys and values of one sequence. The memory is allocated once, for `max_tokens` tokens. Under autocast
    it has 16 bits, because attention would otherwise convert the whole cache in every step."""

    def __init__(self, config: ModelSpec, *, max_tokens: int, device: torch.device) -> None:
        shape = (config.num_layers, 2, 1, config.num_kv_heads, max_tokens, config.head_dim)
        self._buffer = torch.empty(shape, device=device, dtype=matmul_dtype(torch.empty(0, device=device)))
        self.num_tokens = 0
        """Number of tokens that have passed all layers."""

    def extend(self, layer: int, keys: Tensor, values: Tensor) -> tuple[Tensor, Tensor]:
        """Append keys and values [1, K, T, D] of one layer, and return all of the layer's keys and values."""
        end = self.num_tokens + keys.shape[2]
        assert end <= self._buffer.shape[4], "the cache is too small for these tokens"
        buffer = self._buffer[layer]
        buffer[0, :, :, self.num_tokens : end] = keys
        buffer[1, :, :, self.num_tokens : end] = values
        return buffer[0, :, :, :end], buffer[1, :, :, :end]


class Attention(nn.Module):
    """Causal self-attention of one layer."""

    joined = "q_proj", "k_proj", "v_proj"
    """See `joined_layers`."""

    def __init__(self, config: ModelSpec, layer: int) -> None:
        super().__init__()
        self._layer = layer
        self._head_dim = config.head_dim
        self._num_keys = config.num_kv_heads
        self._eps = config.norm_eps
        width = config.hidden_size
        kv_width = config.num_kv_heads * config.head_dim
        query_width = config.num_heads * config.head_dim
        has_bias = config.family == "qwen2"
        self.q_proj = Linear(width, query_width, bias=has_bias)
        self.k_proj = Linear(width, kv_width, bias=has_bias)
        self.v_proj = Linear(width, kv_width, bias=has_bias)
        self.o_proj = Linear(query_width, width, bias=False)
        has_norms = config.family == "qwen3"
        self.q_norm = RMSNorm(config.head_dim, config.norm_eps) if has_norms else None
        self.k_norm = RMSNorm(config.head_dim, config.norm_eps) if has_norms else None

    def forward(
        self, rows: Tensor, num_sequences: int, tables: RotaryTables, mask: Mask, cache: KeyValueCache | None
    ) -> Tensor:
        """Apply attention to `rows` [B · T, W]. The tables cover exactly these positions."""
        q_weight, k_weight = (None if norm is None else norm.weight for norm in (self.q_norm, self.k_norm))
        joined = project(rows, [self.q_proj, self.k_proj, self.v_proj]).view(len(rows), -1, self._head_dim)
        heads = split_heads(joined, tables.cos, tables.sin, q_weight, k_weight, self._eps, self._num_keys)
        if isinstance(mask, PackedConversations):
            mixed = attend_within(mask, *heads)
        else:
            queries, keys, values = (torch.unflatten(part, 0, (num_sequences, -1)).transpose(1, 2) for part in heads)
            if cache is not None:
                keys, values = cache.extend(self._layer, keys, values)
            is_blocked = cache is None and rows.is_cpu and queries.shape[2] <= MAX_BLOCKED_TOKENS
            mixed = (_BlockedAttention.apply if is_blocked else _torch_attention)(queries, keys, values, mask)
            mixed = mixed.transpose(1, 2)
        return project(mixed.reshape(len(rows), -1), [self.o_proj])


def takes_shared_keys(device: torch.device, dtype: torch.dtype, *, has_mask: bool) -> bool:
    """Whether a fused kernel of torch takes fewer key heads than query heads. If not, they must be repeated, or each
    layer's memory would grow with T².

    On a GPU, only FlashAttention does. It has no fp32 and takes no mask, and GPUs that need fp16 lack it.
    """
    return device.type == "cpu" or (dtype == torch.bfloat16 and not has_mask)


def _torch_attention(queries: Tensor, keys: Tensor, values: Tensor, mask: AttentionMask | None) -> Tensor:
    """Causal attention of queries [B, H, T, D] to keys and values [B, K, past + T, D], with torch's kernels."""
    if not takes_shared_keys(queries.device, queries.dtype, has_mask=mask is not None):
        if mask is not None and queries.shape[2] == 1:  # its heads become rows, so that the cache is not copied
            rows = queries.reshape(*keys.shape[:2], -1, queries.shape[3])
            return F.scaled_dot_product_attention(rows, keys, values, mask.bias).reshape(queries.shape)
        keys, values = (heads.repeat_interleave(queries.shape[1] // heads.shape[1], dim=1) for heads in (keys, values))
    if mask is None and queries.shape[2] > 1:
        return causal_attention(queries.transpose(1, 2), keys.transpose(1, 2), values.transpose(1, 2)).transpose(1, 2)
    bias = None if mask is None else mask.bias
    return F.scaled_dot_product_attention(queries, keys, values, bias, enable_gqa=keys.shape[1] < queries.shape[1])


class _BlockedAttention(torch.autograd.Function):
    """Causal attention of queries [B, H, T, D] to keys and values [B, K, T, D], for one block of queries at a time.

    On CPUs this is faster than torch's kernel. Each block skips the keys after its last query, which the causal
    mask would discard, and the earlier ones that `mask` hides from all its queries. The attention weights are kept for
    the backward pass instead of being recomputed. The G = H / K query heads that share their keys are treated as one
    matrix with G rows per position.
    """

    @staticmethod
    def forward(ctx: Any, queries: Tensor, keys: Tensor, values: Tensor, mask: AttentionMask | None) -> Tensor:
        ctx.group = group = queries.shape[1] // keys.shape[1]
        ctx.scale = queries.shape[-1] ** -0.5
        rows = _as_rows(queries * ctx.scale, group)
        values = values.contiguous()
        # Subtracting the mean key does not change the softmax. It keeps the scores small enough for bfloat16.
        keys = (keys - keys.mean(dim=2, keepdim=True)).contiguous()
        side = min(queries.shape[2], ATTENTION_BLOCK)
        causal = rows.new_full((side, side), -math.inf).triu_(1).repeat_interleave(group, dim=0)
        mixed = []
        kept = []
        ctx.spans = []
        for number, block in enumerate(torch.split(rows, ATTENTION_BLOCK * group, dim=2)):
            start = number * ATTENTION_BLOCK
            size = block.shape[2] // group
            span = slice(0, start + size) if mask is None else mask.block_keys[number]
            scores = block @ keys[:, :, span].mT
            if mask is None:
                scores[..., start:] += causal[: size * group, :size]
            else:
                torch.unflatten(scores, 2, (size, group)).add_(mask.bias[:, :, start : start + size, None][..., span])
            ctx.spans.append(span)
            kept.append(scores.softmax(dim=-1))
            mixed.append(kept[-1] @ values[:, :, span])
        ctx.save_for_backward(rows, keys, values, *kept)
        return _as_heads(torch.cat(mixed, dim=2), group)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, Tensor, Tensor, None]:
        rows, keys, values, *kept = ctx.saved_tensors
        blocks = (tensor.split(ATTENTION_BLOCK * ctx.group, dim=2) for tensor in (rows, _as_rows(grads[0], ctx.group)))
        grad_rows = []
        grad_keys = torch.zeros_like(keys)
        grad_values = torch.zeros_like(values)
        for weights, span, block, grad_mixed in zip(kept, ctx.spans, *blocks, strict=True):
            grad_values[:, :, span] += weights.mT @ grad_mixed
            grad_scores = torch.ops.aten._softmax_backward_data(
                grad_mixed @ values[:, :, span].mT, weights, -1, rows.dtype
            )
            grad_keys[:, :, span] += grad_scores.mT @ block
            grad_rows.append(grad_scores @ keys[:, :, span])
        return _as_heads(torch.cat(grad_rows, dim=2) * ctx.scale, ctx.group), grad_keys, grad_values, None


def _as_rows(heads: Tensor, group: int) -> Tensor:
    """[B, K·G, T, D] → [B, K, T·G, D]."""
    return torch.unflatten(heads, 1, (-1, group)).transpose(2, 3).flatten(2, 3).contiguous()


def _as_heads(rows: Tensor, group: int) -> Tensor:
    """[B, K, T·G, D] → [B, K·G, T, D]."""
    return torch.unflatten(rows, 2, (-1, group)).transpose(2, 3).flatten(1, 2)
